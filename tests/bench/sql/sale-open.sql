SELECT hold_ticket(gen_random_uuid(), gen_random_uuid()::text, 'Ticket') AS hold \gset
WITH confirmed AS (
    UPDATE sale_hold SET is_confirmed = true WHERE id = :hold AND NOT is_confirmed AND expires > now() RETURNING id
)
INSERT INTO sale_order (hold) SELECT id FROM confirmed RETURNING number \gset
