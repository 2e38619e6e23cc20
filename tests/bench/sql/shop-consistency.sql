-- Checks that each basket has 15 orders, and that stocks and positions match the orders.
SELECT count(*) = (SELECT 15 * count(*) FROM shop_basket)
   AND sum(quantity) = (SELECT sum(1000000 - quantity) FROM shop_stock)
   AND count(account) = (SELECT coalesce(sum(quantity), 0) FROM shop_position)
FROM shop_order;
