SELECT hold_ticket(gen_random_uuid(), gen_random_uuid()::text, 'SoldOut');
