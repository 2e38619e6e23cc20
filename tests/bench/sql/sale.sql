-- One row for each ticket, so that buyers do not wait for each other, as they would with a counter.
-- Rejections are not stored, there are no events, and nothing ends expired holds. All of this saves PostgreSQL work.
CREATE TABLE sale_free (name text, id int, PRIMARY KEY (name, id));
CREATE TABLE sale_hold (
    id bigserial PRIMARY KEY,
    key uuid NOT NULL UNIQUE,
    ticket int NOT NULL,
    account text NOT NULL,
    expires timestamptz NOT NULL,
    is_confirmed boolean NOT NULL DEFAULT false
) WITH (fillfactor = 80);
CREATE TABLE sale_position (account text, name text, quantity int NOT NULL, PRIMARY KEY (account, name));
CREATE TABLE sale_order (number bigserial PRIMARY KEY, hold bigint NOT NULL, time timestamptz NOT NULL DEFAULT now());
INSERT INTO sale_free SELECT 'Ticket', generate_series(1, 300000);
ANALYZE sale_free;

-- Returns the id of the hold, or 0 if no ticket is left or the account has its four.
CREATE FUNCTION hold_ticket(new_key uuid, buyer text, stock text) RETURNS bigint
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off AS $$
DECLARE
    result bigint;
    free int;
BEGIN
    SELECT id INTO result FROM sale_hold WHERE key = new_key;
    IF FOUND THEN
        RETURN result;
    END IF;
    -- Starting at a random ticket avoids the rows that others have locked or deleted.
    free := random() * 300000;
    SELECT id INTO free FROM sale_free WHERE name = stock AND id >= free ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        SELECT id INTO free FROM sale_free WHERE name = stock LIMIT 1 FOR UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            RETURN 0;
        END IF;
    END IF;
    INSERT INTO sale_position VALUES (buyer, stock, 1)
    ON CONFLICT (account, name) DO UPDATE SET quantity = sale_position.quantity + 1 WHERE sale_position.quantity < 4;
    IF NOT FOUND THEN
        RETURN 0;
    END IF;
    DELETE FROM sale_free WHERE name = stock AND id = free;
    INSERT INTO sale_hold (key, ticket, account, expires) VALUES (new_key, free, buyer, now() + '10 minutes')
    RETURNING id INTO result;
    RETURN result;
END $$;
