WITH bought AS (
    UPDATE stock SET quantity = quantity - 1, trade_volume = trade_volume + 1, version = version + 1
    WHERE name = 'S' || :stock::text AND quantity >= 1 RETURNING name, price_cents, version
)
INSERT INTO trade (key, name, quantity, price_cents, stock_version)
SELECT gen_random_uuid(), name, 1, price_cents, version FROM bought RETURNING *;
