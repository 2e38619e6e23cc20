-- Checks that quantities and trade volumes match the orders.
SELECT bool_and(quantity + trade_volume = 1000000) AND sum(trade_volume) = (SELECT count(*) FROM trade) FROM stock;
