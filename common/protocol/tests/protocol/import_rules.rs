//! The fine lines of an import: what is a total, a title, a header, or a row inside a quoted value.

use bazaar_protocol::config::stocks_file::{Purpose, import_stocks};
use bazaar_shop::Cents;

/// The names of a file's stocks followed by its notes, or its error.
fn read_as(purpose: Purpose, file: &str, renamed: &[(&str, &str)]) -> String {
    let renamed = Vec::from_iter(renamed.iter().map(|&(field, column)| (field.to_owned(), column.to_owned())));
    match import_stocks(file, &renamed, purpose) {
        Ok(import) => {
            Vec::from_iter(import.stocks.iter().map(|row| row.name.to_string()).chain(import.notes)).join("; ")
        }
        Err(error) => format!("error: {error}"),
    }
}

fn read(file: &str) -> String {
    read_as(Purpose::Add, file, &[])
}

#[track_caller]
fn assert_error(found: &str, reason: &str) {
    assert!(found.starts_with("error: ") && found.contains(reason), "expected {reason:?}, got {found:?}");
}

#[test]
fn a_row_is_a_total_if_its_label_and_its_numbers_agree_and_doubtful_if_one_of_them_fits_its_place() {
    // For each row: goods (G), doubtful (?) or a total (T).
    for (rows, expected) in [
        // Exact labels.
        ("A,1,4|Grand-Total:,1,4", "GT"),
        ("A,1,4|Total,1,4|B,1,7", "G?G"),
        ("A,1,4|Total1,1,77", "GG"),
        ("Sum,3,9|A,1,4|B,2,5|Total,3,9", "TGGT"),
        ("A,1,4|B,1,5|Sum,2,9|C,1,2|Subtotal,1,2|D,1,7", "GGTGTG"),
        ("A,1,4|B,1,5|Sum,2,9|Total,1,77|D,1,7", "GGT?G"),
        // A label among other words.
        ("A,1,4|B,1,5|X Total,2,9|C,1,2|D,1,6|Y Total,2,8|Total,4,17", "GGTGGTT"),
        ("A,1,4|B,1,5|X Total,7,9", "GG?"),
        ("A,2,4|B,3,5|X Total,23,9", "GGT"),
        ("A,1,4|B,1,5|Sum,2,9|C,1,2|X Total,7,2", "GGTG?"),
        ("A,1,4|B,1,5|Sum,2,9|X Total,7,77", "GGTG"),
        ("A,1,4|X Total,0,4", "G?"),
        ("A,1,4|X Total,0,77", "GG"),
        ("A,1,4|X Total,7,4|Y Total,1,99", "GGG"),
        // A zero contributes nothing, and prices decide only if there are no quantities.
        ("A,1,0|B,1,5|X Total,2,5", "GGG"),
        ("A,0,|B,2,|X Total,2,", "GGG"),
        ("A,2,|X Total,2,", "GG"),
        ("A,1,|B,2,|X Total,3,", "GGT"),
        ("A,1,|B,2,|X Total,0,", "GGG"),
        ("A,1,4|B,2,5|X Total,3,", "GGG"),
        // No label.
        ("A,0,4|B,0,5|C,0,9", "GGG"),
        ("A,1,4|B,1,5|C,0,9|D,1,1", "GGGG"),
        ("A,1,|B,3,|C,5,|D,9,", "GGGG"),
        ("A,1,1|B,1,1|C,1,1|D,1,1|E,9,4", "GGGGG"),
        ("A,1,1|B,1,1|C,1,1|D,1,1|E,1,1|F,9,5", "GGGGG?"),
        ("A,1,1|B,1,1|C,1,1|D,1,1|E,1,1|F,9,5|G,1,1", "GGGGGGG"),
    ] {
        let file = format!("name,price,quantity\n{}", rows.replace('|', "\n"));
        let import = import_stocks(&file, &[], Purpose::Update).expect(rows);
        let doubts = import.doubts(&[]);
        let verdict = |row: &str| match import.stocks.iter().find(|it| row.starts_with(&format!("{},", it.name))) {
            Some(stock) if doubts.contains_key(&stock.name) => '?',
            Some(_) => 'G',
            None => 'T',
        };
        assert_eq!(String::from_iter(rows.split('|').map(verdict)), expected, "{rows}");
    }
}

#[test]
fn a_row_without_a_name_needs_a_label_elsewhere_and_a_faulty_total_is_explained() {
    let with = |last: &str| read(&format!("id,group,name,price,quantity\n,,A,1,4\n{last}"));
    assert!(with(",Total,,1,4").ends_with("skipped lines that add up other lines: 3"));
    assert_error(&with(",,,1,4"), "line 3: column \"name\" has no value");
    assert_error(&with(",,Total,x,77"), "; line 3: this looks like a totals row");
}

#[test]
fn a_line_above_the_header_is_a_stock_only_if_it_has_all_its_values() {
    let [prices, rules] = ["name,price,quantity\nB,1,1", "name,sellers\nB,anyone"];
    for (above, table) in
        [("\"Cup, blue\",4.50,3", prices), ("\"Cup,4.50,3", prices), ("Cup, -4 €,3", prices), ("Cup,anyone", rules)]
    {
        assert_error(&read_as(Purpose::Update, &format!("{above}\n{table}"), &[]), "line 1: this looks like a stock");
    }
    let titles = ["Our,new,list", "Items,7,", "Date,1.x,3", "Date,x.5,3", "Date,1 2x4,3"].map(|above| (above, prices));
    for (above, table) in titles.into_iter().chain([("Rules,", rules), ("Our,new,rules", rules)]) {
        let found = read_as(Purpose::Update, &format!("{above}\n{table}"), &[]);
        assert_eq!(found, "B; skipped lines above the header: 1", "{above}");
    }
    assert_eq!(read(&("\"\", ,\n".repeat(300) + prices)), "B");
    assert_eq!(read_as(Purpose::Update, "#,name,price\n1,A,2", &[]), "A; ignored columns: \"#\"");
}

#[test]
fn the_header_must_be_within_the_first_200_lines() {
    let below = |titles| read(&("Title\n".repeat(titles) + "name,price,quantity\nA,1,1"));
    assert!(below(199).starts_with("A; skipped lines above the header: 1, 2, "));
    assert_error(&below(200), "name,price,quantity in its first 200 lines");
}

#[test]
fn a_faulty_header_gets_the_advice_that_fits_it() {
    let all = "name,price,quantity";
    for (header, renamed, reason) in [
        ("name,price", None, "missing quantity (other columns: none); add that column, or import with --update"),
        ("name,price,x", None, "missing quantity (other columns: \"x\"); add or rename columns"),
        ("name,x", None, "missing price and quantity (other"),
        ("Stock,,\nSKU,Cost,Count", None, "line 2: the header is missing"),
        ("name,price,quantity,Max", None, "import with --column max_quantity=COLUMN"),
        (all, Some(("price", "")), "the header is missing"),
        (all, Some(("sellers", "who")), "the header is missing who"),
        (all, Some(("quantity", "Stück")), "save the file as UTF-8"),
    ] {
        assert_error(&read_as(Purpose::Add, &format!("{header}\nA,1,1"), renamed.as_slice()), reason);
    }
    assert_eq!(read(&format!("{all},Max size\nA,1,1,9")), "A; ignored columns: \"Max size\"");
}

#[test]
fn a_line_in_a_quoted_value_needs_more_evidence_to_be_a_row_between_commas_than_between_tabs() {
    let with = |line: &str| format!("name,price,quantity,text\nA,1,1,\"x\n{line}\"");
    assert_eq!(read(&with("soft,5,large,y")), "A; ignored columns: \"text\"");
    assert_error(&read(&with("B,5,,y")), "encloses the rows that follow");
    assert_error(&read(&with("B,5,large,y").replace(',', "\t")), "line 3: column \"quantity\" has \"large\"");
    // With quotes, the first row would have one value. That fault does not count against the reading without them.
    let report = "title\tname\tprice\tquantity\tnote\n\"x\tA\t5\t8\ty\"\n\"Best\" mug\tB\t3\t9\t";
    assert!(read(report).starts_with("A; B; ignored"));
}

#[test]
fn the_values_of_a_row_are_checked_in_order_and_against_each_other() {
    let with = |rows: &str| format!("name,price,quantity,max_quantity\n{rows}");
    assert_eq!(read(&with("A,$1,5,5\nB,$2,0,")), "A; B");
    assert_eq!(read(&with("A,1,6,5")), "A", "the stock may exist");
    assert_eq!(read_as(Purpose::Update, &with("A,1,6,5"), &[]), "A", "returns can exceed the maximum");
    assert_error(&read(&with("A,1,1,\nB")), "line 3: expected 4 values to match the header, got 1");
    assert_error(&read(&with("A,x,y,")), "decimals; line 2: column \"quantity\" has \"y\"");
}

#[test]
fn toml_is_recognized_by_its_first_line_and_can_ignore_a_field() {
    for (start, line) in [("\n# stocks\nname = 'A'\n", 3), ("[stock]\nname = 'A'", 1)] {
        assert_error(&read(start), &format!("line {line}: expected [[stock]], got"));
    }
    let file = "[[stock]]\nname = 17\nprice = 1\nquantity = 2";
    let row = import_stocks(file, &[("quantity".into(), String::new())], Purpose::Update).unwrap().stocks[0];
    assert_eq!((row.name.as_str(), row.values.price, row.values.quantity), ("17", Cents::new(100).ok(), None));
}

#[test]
fn a_toml_value_that_is_neither_text_nor_a_number_counts_as_it_is_written() {
    let with = |field: &str| format!("[[stock]]\nname = 'A'\n{field}");
    for is_open in [true, false] {
        let import = import_stocks(&with(&format!("is_open = {is_open}")), &[], Purpose::Update).unwrap();
        assert_eq!(import.stocks[0].values.open, Some(is_open));
    }
    assert_error(&read_as(Purpose::Update, &with("quantity = [1, 2]"), &[]), "line 3: quantity has \"[1, 2]\"");
}

#[test]
fn a_table_whose_quantity_happens_to_be_the_sum_of_the_others_is_a_stock() {
    let table = |(name, quantity)| format!("[[stock]]\nname = '{name}'\nprice = 1\nquantity = {quantity}\n");
    let import = import_stocks(&[("A", 4), ("B", 5), ("C", 9)].map(table).concat(), &[], Purpose::Update).unwrap();
    assert_eq!((import.stocks.len(), import.doubts(&[]).len()), (3, 0));
}

#[test]
fn each_row_or_table_may_have_one_mebibyte() {
    let padded = |start: &str, end: &str| start.to_owned() + &"x".repeat((1 << 20) - start.len() - end.len()) + end;
    assert!(read(&format!("name,price,quantity,text\n{}", padded("A,1,1,\"", "\""))).starts_with("A; ignored"));
    let table = |name| format!("[[stock]]\nname = '{name}'\nprice = 1\nquantity = 1\n#");
    assert_eq!(read(&(padded(&table("A"), "\n") + &table("B"))), "A; B");
    assert_error(&read(&(padded(&table("A"), "") + "\n" + &table("B"))), "line 1: this table is larger than 1 MiB");
}
