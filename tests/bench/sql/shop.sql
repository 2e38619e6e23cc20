-- The data that the service keeps for baskets, with the same indexes: by key, by stock and by account.
-- There are no foreign keys, rejections are not stored, and order numbers can have gaps. All of this saves PostgreSQL work.
-- Free space in each page lets an update skip the index.
CREATE TABLE shop_stock (
    name text PRIMARY KEY,
    price_cents bigint NOT NULL DEFAULT 1599,
    quantity bigint NOT NULL DEFAULT 1000000 CHECK (quantity >= 0),
    trade_volume bigint NOT NULL DEFAULT 0,
    version bigint NOT NULL DEFAULT 1
) WITH (fillfactor = 50);
CREATE TABLE shop_basket (
    id bigserial PRIMARY KEY,
    key uuid NOT NULL UNIQUE,
    orders bigint[] NOT NULL,
    prices_cents bigint[] NOT NULL
);
CREATE TABLE shop_order (
    number bigint GENERATED ALWAYS AS IDENTITY (CACHE 100) PRIMARY KEY,
    basket bigint NOT NULL,
    quantity bigint NOT NULL,
    price_cents bigint NOT NULL,
    stock_version bigint NOT NULL,
    time timestamptz NOT NULL DEFAULT now(),
    name text NOT NULL,
    account text
);
CREATE INDEX ON shop_order (name, number);
CREATE INDEX ON shop_order (account, number) WHERE account IS NOT NULL;
CREATE TABLE shop_position (account text, name text, quantity bigint NOT NULL, PRIMARY KEY (account, name));
INSERT INTO shop_stock (name) SELECT 'S' || number FROM generate_series(0, 3999) AS number;
ANALYZE shop_stock;

-- Buys all lines or none, in one round trip. A known key returns its basket.
CREATE FUNCTION buy_basket(new_key uuid, buyer text, names text[], quantities int[]) RETURNS shop_basket
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off AS $$
DECLARE
    result shop_basket;
    line int;
    stock record;
    prices bigint[];
    versions bigint[];
BEGIN
    SELECT * INTO result FROM shop_basket WHERE key = new_key;
    IF FOUND THEN
        RETURN result;
    END IF;
    result.id := nextval('shop_basket_id_seq');
    -- Rows are locked in the order of their names, so there are no deadlocks. Stocks come last, because others wait for them.
    IF buyer IS NOT NULL THEN
        INSERT INTO shop_position
        SELECT buyer, name, sum(quantity) FROM unnest(names, quantities) AS lines (name, quantity) GROUP BY name ORDER BY name
        ON CONFLICT (account, name) DO UPDATE SET quantity = shop_position.quantity + excluded.quantity;
    END IF;
    FOR line IN SELECT ordinality FROM unnest(names) WITH ORDINALITY AS name ORDER BY name, ordinality LOOP
        UPDATE shop_stock
        SET quantity = quantity - quantities[line], trade_volume = trade_volume + quantities[line], version = version + 1
        WHERE name = names[line] RETURNING price_cents, version INTO STRICT stock;
        prices[line] := stock.price_cents;
        versions[line] := stock.version;
    END LOOP;
    WITH made AS (
        INSERT INTO shop_order (basket, account, name, quantity, price_cents, stock_version)
        SELECT result.id, buyer, * FROM unnest(names, quantities, prices, versions) RETURNING number
    )
    INSERT INTO shop_basket SELECT result.id, new_key, array_agg(number), prices FROM made RETURNING * INTO result;
    RETURN result;
END $$;
