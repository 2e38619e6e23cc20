-- The data that the service keeps for lookups and trades. Keys are unique, but rejections are not stored, orders have no
-- index by stock, and their numbers can have gaps. All of this saves PostgreSQL work.
-- Free space in each page lets an update skip the index.
CREATE TABLE stock (
    name text PRIMARY KEY,
    price_cents bigint NOT NULL DEFAULT 1599,
    quantity bigint NOT NULL DEFAULT 1000000 CHECK (quantity >= 0),
    trade_volume bigint NOT NULL DEFAULT 0,
    version bigint NOT NULL DEFAULT 1
) WITH (fillfactor = 50);
CREATE TABLE trade (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    key uuid NOT NULL UNIQUE,
    quantity bigint NOT NULL,
    price_cents bigint NOT NULL,
    stock_version bigint NOT NULL,
    time timestamptz NOT NULL DEFAULT now(),
    name text NOT NULL
);
INSERT INTO stock (name) SELECT 'S' || number FROM generate_series(0, 9999) AS number;
ANALYZE stock;
