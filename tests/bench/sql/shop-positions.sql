SELECT buy_basket(gen_random_uuid(), 'customer-' || floor(random() * 4000)::int, ARRAY(SELECT 'S' || floor(random() * 4000)::int FROM generate_series(1, 15)), array_fill(1, '{15}'));
