-- Checks that each ticket is free or has one hold, and that each confirmed hold has one order.
SELECT count(DISTINCT ticket) = count(*)
   AND count(*) + (SELECT count(*) FROM sale_free) = 300000
   AND count(*) FILTER (WHERE is_confirmed) = (SELECT count(*) FROM sale_order)
FROM sale_hold;
