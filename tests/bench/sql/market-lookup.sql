SELECT * FROM stock WHERE name = 'S' || :stock::text;
