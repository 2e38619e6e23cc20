//! CSV files exported from spreadsheets and shops.

use bazaar_protocol::{
    config::{
        ConfigError,
        stocks_file::{self, Import, Purpose, parse_stocks},
    },
    operations::command_line,
};
use bazaar_shop::{StockName, limits::STOCKS_MAX, operation::Update};
use proptest::prelude::*;

fn import_stocks(file: &str, renamed: &[(String, String)]) -> Result<Import, ConfigError> {
    stocks_file::import_stocks(file, renamed, Purpose::Add)
}

/// The notes for a file, which must contain only the stock below.
fn notes(file: &str) -> String {
    let import = import_stocks(file, &[]).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    assert_eq!(import.stocks, import_stocks("name,price,quantity\n007,1234.5,2000", &[]).unwrap().stocks, "{file:?}");
    import.notes.join("; ")
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, ConfigError>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn line_ends_and_delimiters_do_not_change_a_stock() {
    for file in [
        "Quantity, \"NAME\",Price,Max Quantity\r\n\r\n2000,\"007\",\"1234.50\",\r\n,,,\r\n",
        "sep=;\rname;price;quantity\r007;1234.5;2000\r",
        "\t\t\nname\tprice\tquantity\n# a comment\n007\t1234.5\t2000",
        "name|price|quantity\n007|1234.5|2000",
    ] {
        assert_eq!(notes(file), "");
    }
}

#[test]
fn a_column_on_hand_is_the_quantity() {
    assert_eq!(notes("name;price;On hand\n007;1234.5;2000"), "");
    let both = notes("name,price,quantity,on_hand\n007,1234.5,1990,2000");
    assert_eq!(both, r#"ignored columns: "quantity"; the units come from "on_hand", not from quantity"#);
}

#[test]
fn whatever_is_left_out_is_named() {
    let shop = "#,name,a=[b;c],price,quantity,\n#1,007,\"5\"\", x\n\ny\",1234.5,2000,3\" wide";
    assert_eq!(notes(shop), r##"ignored columns: "#", "a=[b;c]", number 6"##);
    // Nobody reads notes when the catalog starts.
    assert_fails(parse_stocks(shop), "expected only the columns name, price, quantity, max_quantity,");
    let renamed = import_stocks("SKU,Name,Price,Quantity\nA,a mug,1,1", &[("name".into(), "sku".into())]).unwrap();
    assert_eq!((renamed.stocks[0].name.as_str(), &*renamed.notes[0]), ("A", "ignored columns: \"Name\""));
}

#[test]
fn a_value_that_could_be_changed_or_lost_is_an_error() {
    let fails = |file: &str, expected: &str| {
        let error = import_stocks(file, &[]).expect_err(file).to_string();
        assert!(error.contains(expected), "{file:?}: {error}");
    };
    fails("name,prise,quantity\nA,1,1", "line 1: the header is missing price (other columns: \"prise\")");
    fails("name,price,quantity,max_qty\nA,1,1,5", "is missing max_quantity");
    fails("name,price,Price,quantity\nA,1,2,1", "2 columns for price");
    for price in ["0.125", "1.00000001", "1E+03", "1e3", "-1", "(1)", "5%", "1,500", "1.500", "NaN", ""] {
        fails(&format!("name;price;quantity\nA;{price};1"), "line 2: column \"price\" has");
    }
    for (rows, expected) in [
        ("A,1,1,\"open\nB,1,1,", "line 2: malformed quoted value"),
        ("A,1,1,\"open\nB,1,1,\"x\"", "line 2: malformed quoted value"),
        ("A,\"1\"5,1,", "line 2: malformed quoted value in column \"price\"; end the value with a quote"),
        ("A,1,1,\"x\r\ny\"\r\n\r\nB,1,50,3,", "line 5: expected 4 values"),
        ("A,1,1,\n#B,1,1,", r##"line 3: column "name" has "#B": stock name"##),
        ("\"4,00638E+12\",1,1,", "a spreadsheet has rounded"),
        ("\"4,00638E12\",1,1,", "a spreadsheet has rounded"),
        ("Größe,1,1,", "only ASCII"),
        ("A,$1,1,\nB,2 €,1,", "line 3: the price is in €, but in $ on line 2"),
        (
            "A,1,1,\"x\nB,2,2,12\"",
            "line 2: a quote in column \"text\" encloses the rows that follow; end the value with a quote",
        ),
        ("A,1,1,\r\rB,1,1,\rC,\x1b[2J,1,", r#"line 5: column "price" has "\u{1b}[2J""#),
        ("A,1,2.5,", r#"line 2: column "quantity" has "2.5": expected a whole number"#),
        ("A,1,1.000,", "could mean 1000 or 1,"),
        ("A,1.005,1,", "could mean 1005 or 1.005"),
    ] {
        fails(&format!("name,price,quantity,text\n{rows}"), expected);
    }
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(file in "(name,price,quantity\n)?[A10.,;='E\t\"#€ \r\n\u{feff}]{0,30}") {
        let _ = import_stocks(&file, &[]);
    }
}

#[test]
fn a_column_that_looks_like_a_maximum_can_be_ignored() {
    let file = "name,price,quantity,Max Order Qty\nA,1,9,5";
    let none = ("max_quantity".to_owned(), String::new());
    let import = import_stocks(file, std::slice::from_ref(&none)).unwrap();
    assert_eq!(import.notes, ["ignored columns: \"Max Order Qty\""]);
    assert_fails(import_stocks(file, &[none.clone(), none]), "--column specifies multiple columns for max_quantity");
}

#[test]
fn rows_of_an_export_that_are_no_articles_are_skipped_and_named() {
    let file = "# of item,name,price,quantity,image\n1,tee,,,\n2,tee-s,5,9,a.jpg\n2,,,,b.jpg";
    let import = import_stocks(file, &[]).unwrap();
    assert_eq!(import.stocks.len(), 1);
    assert_eq!(import.notes[1], "skipped lines with neither a price nor a quantity: 2, 4");
    assert_fails(import_stocks("name,price,quantity\nA,1,1\nB,,", &[]), "line 3: column \"price\" has no value");
}

#[test]
fn rules_are_read_from_both_formats_and_hints_can_be_pasted() {
    let toml = "[[stock]]\nname = '-$A'\nprice = 1\nquantity = 9\nsellers = 'owners'\nmax_per_account = 2";
    let stocks = parse_stocks(toml).unwrap();
    assert_eq!(parse_stocks("name,price,quantity,Sellers,Max per account\n-$A,1,9,Owners,2").unwrap(), stocks);
    let command = "bazaar stocks add --price 1.00 --quantity 9 --sellers owners --max-per-account 2 -- '-$A'";
    assert_eq!(command_line(&stocks[0]), command);
    assert_fails(parse_stocks(&toml.replace("owners", "owner")), "line 5: sellers has \"owner\": sellers must be");
    assert_fails(
        parse_stocks(&toml.replace('2', "0")),
        "line 6: max_per_account has \"0\": expected a whole number from 1",
    );
    import_stocks("name,price,quantity,Max Qty\nA,1,9,5", &[("max_per_account".into(), "max qty".into())]).unwrap();
}

#[test]
fn an_update_has_only_the_values_in_the_file() {
    let read = |file: &str| stocks_file::import_stocks(file, &[], Purpose::Update);
    let error = read("name,max_per_account\nA,None").unwrap_err().to_string();
    assert!(error.contains("None"), "{error}");
    let row = read("name,max_quantity,max_per_account\nA,none,").unwrap().stocks[0];
    assert_eq!((row.values, row.to_list()), (Update { max_quantity: Some(None), ..Update::default() }, None));
    assert!(read("name,prise\nA,1").unwrap_err().to_string().contains("is missing a price, a quantity or a rule"));
}

/// The names that a file gives.
fn names(import: &Import) -> String {
    import.stocks.iter().map(|row| row.name.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn lines_above_the_header_are_skipped_and_named_unless_they_are_stocks() {
    let table = "Name;Price;Quantity\r\n007;1234,50;2000,0\r\n";
    for (above, lines) in [
        ("Stock on 31 March;;\r\n;;\r\n", "1"),
        ("Info,Version=1.0.0\r\n", "1"),
        ("sep=;\n# exported\nItems;1\nDate;31.03.2027;\n\n", "3, 4"),
        ("\"Price list, \"\"spring\"\"\"\n;Price;\n", "1, 2"),
    ] {
        assert_eq!(notes(&format!("{above}{table}")), format!("skipped lines above the header: {lines}"));
    }
    assert_fails(
        import_stocks(&format!("Cup;4,50;3\n{table}"), &[]),
        "line 1: this looks like a stock, but the header is below it, on line 2;",
    );
    assert_fails(import_stocks("Stock\n\nSKU,Cost,Count\nA,1,1", &[]), "line 3: the header is missing name and price");
    assert_fails(import_stocks(&format!("Stock\n{table}A;x;1"), &[]), "line 4: column \"Price\" has \"x\"");
}

#[test]
fn a_stray_quote_in_a_tab_separated_report_loses_no_row() {
    let read = |rows: &str| import_stocks(&format!("title\tname\tprice\tquantity\tnote\n{rows}"), &[]);
    for rows in [
        "\"Best mug\tA\t5\t8\t\nRuler 12\"\tB\t3\t9\t\n",
        "\"Best mug\tA\t5\t8\t\nRuler\tB\t3\t9\t\n",
        "\"Best\" mug\tA\t5\t8\t\nRuler\tB\t3\t9\t\n",
        "Mug\tA\t5\t8\t\"new\r\nRuler\tB\t3\t9\t12\"\r\n",
        "\"Best mug\tA\t5\t8\t\nRuler\tB\t3\t9\t12\"\n",
        // A value of several lines that is quoted correctly stays one value.
        "\"Best\nmug\"\tA\t5\t8\t\"one\ttwo\nthree\"\nRuler\tB\t3\t9\t\n",
    ] {
        assert_eq!(names(&read(rows).expect(rows)), "A B", "{rows:?}");
    }
    assert_fails(read("\"Best mug\tA\t5\t8\t\nRuler\tB\n"), "line 2: malformed quoted value in column \"title\"");
}

#[test]
fn a_row_that_adds_up_the_others_is_never_a_new_stock() {
    let read = |rows: &str| import_stocks(&format!("group;name;price;quantity\n{rows}"), &[]).expect(rows);
    let goods = ";Cup;4,50;120\n;Plate;7;80\n";
    for (rows, lines) in [
        (format!("{goods};Total;11,50;200"), "4"),
        (format!("{goods};GRAND TOTAL:;1.100,00;200"), "4"),
        (format!("{goods};Gesamt;;200"), "4"),
        (format!("{goods};Итого;5,75;200"), "4"),
        (format!("{goods};Total (2 items);11,50;200"), "4"),
        (format!("{goods}Summe;;11,50;200"), "4"),
        (format!("{goods}Total;2;11,50;200"), "4"),
        (format!("{goods};;;200"), "4"),
        (format!(";Total;11,50;200\n{goods}"), "2"),
        (format!("{goods};Kitchen Total;11,50;200\n;Grand Total;11,50;200"), "4, 5"),
    ] {
        let import = read(&rows);
        assert_eq!(names(&import), "Cup Plate", "{rows}");
        assert_eq!(import.notes[1], format!("skipped lines that add up other lines: {lines}"), "{rows}");
    }
    for (last, name) in
        [("Total;11,50;999", "Total"), ("Total;1;200\n;Average;5,75;100", "Average"), ("Osszes;11,50;200", "Osszes")]
    {
        let import = read(&format!("{goods};{last}"));
        let name: StockName = name.parse().unwrap();
        assert!(import.doubts(&[])[&name].contains("looks like a totals row"), "{last}");
        assert!(import.doubts(&[name]).is_empty(), "an existing stock is goods");
    }
    for rows in [
        ";Shell;9;5\n;Total;8;7\n;Aral;9;3",
        ";Alien;9,99;5\n;Total Recall;9,99;5",
        ";A;1;10\n;B;2;20\n;C;3;30",
        "Total;OIL-1;5;10\nTotal;OIL-2;5;10",
        ";Cup;4,50;120\n;Plate;7;80\n;Summer hat;3;200",
        ";Total;5;10",
    ] {
        let import = read(rows);
        assert_eq!((import.stocks.len(), import.doubts(&[]).len()), (rows.lines().count(), 0), "{rows}");
    }
    let prices = stocks_file::import_stocks("name,price\nA,1\nB,2.5\nTotal,3.5", &[], Purpose::Update).unwrap();
    assert_eq!(names(&prices), "A B");
    assert_fails(parse_stocks("name,price,quantity\nA,1,2\nB,3,4\nTotal,4,6"), "add up other lines: 4");
}

#[test]
fn a_subtotal_of_one_row_and_a_last_sum_without_a_price_are_doubtful() {
    let doubtful = |rows: &str| {
        let import = import_stocks(&format!("name,price,quantity\n{rows}"), &[]).expect(rows);
        import.doubts(&[]).keys().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(doubtful("Lamp,5,1\nLight Total,5,1\nMug,1,3\nSofa,2,4\nKitchen Total,3,7"), ["Light Total"]);
    assert_eq!(doubtful("Lamp,5,4\nMug,1,3\nSofa,2,4\nGesamtbestand,0,11"), ["Gesamtbestand"]);
    assert!(doubtful("Alien,5,1\nTotal Recall,6,1\nGrand Total,11,2").is_empty());
}

#[test]
fn a_title_may_have_brackets_and_a_name_in_toml_never_loses_an_underscore() {
    let import = import_stocks("[Shop] Stock list\nname,price,quantity\nLamp,5,1", &[]).unwrap();
    assert_eq!((import.stocks.len(), &*import.notes[0]), (1, "skipped lines above the header: 1"));
    assert_fails(parse_stocks("[[stock]]\nname = 10_200\nprice = 1\nquantity = 1"), "put this name in quotes");
}

/// Why a file with the names `in_file` cannot be imported into a cluster with the `existing` ones.
fn doubts(in_file: &[&str], existing: &[&str]) -> Vec<String> {
    let rows: String = in_file.iter().map(|name| format!("{name},1,0\n")).collect();
    let existing: Vec<StockName> = existing.iter().map(|name| name.parse().unwrap()).collect();
    import_stocks(&format!("name,price,quantity\n{rows}"), &[]).unwrap().doubts(&existing).into_values().collect()
}

#[test]
fn a_name_that_a_spreadsheet_has_changed_is_named_with_its_original() {
    for (old, new) in [
        ("0017", "17"),
        ("17", "0017"),
        ("17", "17.0"),
        ("+17", "17"),
        ("000", "0"),
        ("0.00", "0"),
        ("90.750", "90.75"),
        ("90.750", "90750"),
        ("12E3", "12000"),
        ("12E3", "1.20E+04"),
        ("4006381333931", "4.00638E+12"),
        ("4006381333931", "4.006381334e12"),
        ("1234567890123456789", "1234567890123450000"),
        ("1234567890123456789", "1234567890123460000"),
        ("SEPT2", "2-Sep"),
        ("MARCH1", "01. Mrz"),
        ("1-2", "2-Jan"),
        ("2-Jan", "1-2"),
        ("1/2/2027", "2.1.2027"),
        ("3/4", "3/4/2027"),
        ("10-12", "2027-10-12 00:00:00"),
        ("12-2020", "Dec-20"),
        ("12-2020", "12/1/2020"),
        ("2027-01-05", "1/5/2027"),
        ("2027-01-05", "05.01.27"),
        ("01/05/2027", "1/5/2027"),
        ("9:30", "09:30:00"),
        ("21:30", "9:30:00 PM"),
        ("true", "TRUE"),
        ("mug  large", "Mug large"),
    ] {
        let found = doubts(&[new], &["1", "2", old, "99999999999999999999"]);
        assert!(
            found.len() == 1 && found[0].starts_with(&format!("line 2 looks like the existing stock {old} ")),
            "{new}: {found:?}"
        );
        assert_eq!(doubts(&[new], &[old, new]), [""; 0], "{new} exists");
    }
    for rounded in ["4.00638E+12", "4e+12", "4.00638E12", "1234567890123450000"] {
        assert!(doubts(&[rounded], &["1"])[0].contains("a spreadsheet has rounded"), "{rounded}");
    }
    assert_fails(parse_stocks("[[stock]]\nname = '4.00638E+12'\nprice = 1\nquantity = 1"), "line 1: 4.00638E+12 looks");
}

#[test]
fn similar_names_that_no_spreadsheet_makes_are_accepted() {
    for (old, new) in [
        ("A-017", "A-17"),
        ("85123A", "85123a"),
        ("170", "17"),
        ("-17", "17"),
        ("1.5", "15"),
        ("1234.500", "1234500"),
        ("E3", "0"),
        ("0X", "X"),
        ("1", "Size+"),
        ("1", "123456789012345"),
        ("1", "ABCDEFGHIJKLMNO0"),
        ("1-2-3", "2-Jan"),
        ("12-2020", "12/5/2020"),
        ("12E3", "12E4"),
        ("1/2", "2-1"),
        ("2027-01-02", "2027-02-01"),
        ("2027-01-02", "2028-01-02"),
        ("1/2/2027", "2/1/2027"),
        ("MAR-1", "MARK-1"),
        ("9:30", "9:30 PM"),
        ("9:30", "9:30 XL"),
        ("9:30:01", "9:31"),
        ("9:01", "10:00"),
        ("1234567890123456", "1234567890123457"),
    ] {
        assert_eq!(doubts(&[new], &[old]), [""; 0], "{old} and {new}");
    }
    assert_eq!(doubts(&["0017", "17"], &["0017"]), [""; 0]);
    assert_eq!(doubts(&["1234567890123459", "1234567890123460"], &[]), [""; 0]);
    assert_eq!(
        notes("name,price,quantity\n=\"007\",1234.5,2000") + &notes("name,price,quantity\n'007,1234.5,2000"),
        ""
    );
}

#[test]
fn a_file_has_at_most_as_many_stocks_as_a_cluster() {
    let csv =
        |count| "name,price,quantity\n".to_owned() + &(0..count).map(|n| format!("S{n},1,1\n")).collect::<String>();
    assert_eq!(import_stocks(&csv(STOCKS_MAX), &[]).unwrap().stocks.len(), STOCKS_MAX);
    for file in [csv(STOCKS_MAX + 1), csv(2 * STOCKS_MAX), "[[stock]]\n".repeat(2 * STOCKS_MAX)] {
        assert_fails(import_stocks(&file, &[]), "more than 200000 stocks");
    }
}

#[test]
fn one_toml_array_cannot_have_more_stocks_than_a_cluster() {
    let file = format!("stock = [{}]", "{},".repeat(STOCKS_MAX + STOCKS_MAX / 10));
    assert_fails(import_stocks(&file, &[]), "more than 200000 stocks");
}

#[test]
fn a_file_with_more_faulty_rows_than_a_cluster_has_stocks_is_not_read_to_its_end() {
    let rows = STOCKS_MAX + STOCKS_MAX / 10;
    let error = import_stocks(&format!("name,price,quantity\n{}", "A\n".repeat(rows)), &[]).unwrap_err().to_string();
    assert!(error.starts_with("line 2: expected 3 values to match the header"), "{error}");
    let others = error.strip_suffix(" more").and_then(|start| start.rsplit(' ').next()?.parse().ok());
    assert!((STOCKS_MAX..=STOCKS_MAX + STOCKS_MAX / 20).contains(&others.expect(&error)), "{error}");
}

#[test]
fn a_huge_row_or_table_is_refused_and_messages_stay_short() {
    let filler = "1,".repeat(1 << 19);
    assert_fails(import_stocks(&format!("name,price,quantity\n{filler}1"), &[]), "line 2 is longer than 1 MiB");
    let unclosed = format!("name,price,quantity\n\"A,1,1\n{}", filler.replace(',', "\n"));
    assert_fails(
        import_stocks(&unclosed, &[]),
        "line 2: a quoted value makes this row larger than 1 MiB; end the value",
    );
    assert_fails(import_stocks(&format!("stock = [{filler}]"), &[]), "line 1: this table is larger than 1 MiB");
    let images = format!("name,price,quantity,image\n007,1234.5,2000,\n{}", ",,,a.jpg\n".repeat(1_000));
    assert!(notes(&images).ends_with("21, 22, and 980 more"));
}

#[test]
fn an_error_in_a_later_toml_table_has_its_line_and_column() {
    let first = "# stocks\n[[stock]]\nname = 'A'\nprice = 1\nquantity = 1\n\n[[stock]]\nname = 'B'\n";
    assert_fails(parse_stocks(&format!("{first}price = 4,20")), "line 9, column ");
    assert_fails(parse_stocks(&format!("{first}price\u{a0}= 4")), r"(the line has the character '\u{a0}')");
    assert_fails(
        parse_stocks(&format!("{first}price = 1.500\nquantity = 1")),
        "line 9: price has \"1.500\": this could mean",
    );
    assert_fails(parse_stocks(&format!("```toml\n{first}```")), "line 1, column ");
}

#[test]
fn the_first_start_does_not_open_a_stock_that_its_file_closes() {
    let file = "name,price,quantity,is_open\nA,1,1,true\nB,1,1,false";
    assert_eq!(import_stocks(file, &[]).unwrap().stocks.len(), 2);
    assert_fails(parse_stocks(file), "line 3: B cannot start closed");
}

#[test]
fn a_field_of_a_toml_file_cannot_be_renamed() {
    let file = "[[stock]]\nname = 'A'\nprice = 1\nquantity = 1";
    assert_fails(import_stocks(file, &[("price".into(), "quantity".into())]), "--column can only ignore a field");
}

#[test]
fn names_that_a_spreadsheet_has_rounded_to_the_same_number_are_explained() {
    let file = "name,price,quantity\n4.00638E+12,1,1\n4.00638E+12,2,2";
    assert_fails(import_stocks(file, &[]), "is already on line 2, and looks like a number that a spreadsheet has");
}
