//! CSV files exported from spreadsheets and shops.

use bazaar_protocol::{
    config::{
        ConfigError,
        stocks_file::{self, Import, Purpose, parse_stocks},
    },
    text::command_line,
};
use bazaar_shop::operation::Update;
use proptest::prelude::*;

fn import_stocks(file: &[u8], renamed: &[(String, String)]) -> Result<Import, ConfigError> {
    stocks_file::import_stocks(file, renamed, Purpose::Add)
}

/// The notes for a file, which must contain only the stock below.
fn notes(file: impl AsRef<[u8]>) -> String {
    let shown = String::from_utf8_lossy(file.as_ref());
    let import = import_stocks(file.as_ref(), &[]).unwrap_or_else(|error| panic!("{shown:?}: {error}"));
    assert_eq!(import.stocks, import_stocks(b"name,price,quantity\n007,1234.5,2000", &[]).unwrap().stocks, "{shown:?}");
    import.notes.join("; ")
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, ConfigError>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn encodings_and_delimiters_do_not_change_a_stock() {
    for file in [
        "\u{feff}Quantity, \"NAME\",Price,Max Quantity\r\n\r\n2000,\"007\",\"1234.50\",\r\n,,,\r\n",
        "sep=;\rname;price;quantity\r007;1234.5;2000\r",
        "\t\t\nname\tprice\tquantity\n# a comment\n007\t1234.5\t2000",
        "name|price|quantity\n007|1234.5|2000",
    ] {
        assert_eq!(notes(file), "");
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            notes([0xfeff].into_iter().chain(file.encode_utf16()).flat_map(order).collect::<Vec<u8>>());
        }
    }
}

#[test]
fn a_column_on_hand_is_the_quantity() {
    assert_eq!(notes("name;price;On hand\n007;1234.5;2000"), "");
    assert_eq!(notes("name,price,quantity,on_hand\n007,1234.5,1990,2000"), r#"ignored columns: "quantity""#);
}

#[test]
fn whatever_is_left_out_is_named() {
    let shop = "#,name,a=[b;c],price,quantity,\n#1,007,\"5\"\", x\n\ny\",1234.5,2000,3\" wide";
    assert_eq!(notes(shop), r##"ignored columns: "#", "a=[b;c]", number 6"##);
    // Nobody reads notes when the catalog starts.
    assert_fails(parse_stocks(shop), "expected only the columns");
    assert!(notes(b"name;price;quantity;Gr\xf6\xdfe\n007;1234.5;2000;\xe4").contains("Größe"));
    let renamed = import_stocks(b"SKU,Name,Price,Quantity\nA,a mug,1,1", &[("name".into(), "sku".into())]).unwrap();
    assert_eq!((renamed.stocks[0].name.as_str(), &*renamed.notes[0]), ("A", "ignored columns: \"Name\""));
}

#[test]
fn a_value_that_could_be_changed_or_lost_is_an_error() {
    let fails = |file: &str, expected: &str| {
        let error = import_stocks(file.as_bytes(), &[]).expect_err(file).to_string();
        assert!(error.contains(expected), "{file:?}: {error}");
    };
    fails("PK\x03\x04\0\0", "save it as CSV");
    fails("name,prise,quantity\nA,1,1", "line 1: the header is missing price (other columns: \"prise\")");
    fails("name,price,quantity,max_qty\nA,1,1,5", "is missing max_quantity");
    fails("name,price,Price,quantity\nA,1,2,1", "2 columns for price");
    for price in
        ["0.125", "1.00000001", "1E+03", "1e3", "-1", "(1)", "5%", "1,50", "1.500", "1,234.50", "$1", "NaN", ""]
    {
        fails(&format!("name;price;quantity\nA;{price};1"), "line 2: price");
    }
    for (rows, expected) in [
        ("A,1,1,\"open\nB,1,1,", "line 2: malformed quoted value"),
        ("A,1,1,\"open\nB,1,1,\"x\"", "line 2: malformed quoted value"),
        ("A,\"1\"5,1,", "line 2: malformed quoted value"),
        ("A,1,1,\"x\r\ny\"\r\n\r\nB,1,50,3,", "line 5: expected 4 values"),
        ("A,1,1,\n#B,1,1,", "line 3: stock name"),
        ("4.00638E+12,1,1,", "line 2: stock name"),
        ("A,1,2.5,", "line 2: expected a whole number"),
        ("A,1,1.000,", "line 2: expected a whole number"),
        ("A,1.005,1,", "line 2: price must look like 1234.50"),
    ] {
        fails(&format!("name,price,quantity,text\n{rows}"), expected);
    }
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(file in "(name,price,quantity\n)?[A10.,;\"#€ \r\n\u{feff}]{0,30}") {
        let _ = import_stocks(file.as_bytes(), &[]);
    }
}

#[test]
fn a_column_that_looks_like_a_maximum_can_be_ignored() {
    let file = b"name,price,quantity,Max Order Qty\nA,1,9,5";
    let none = ("max_quantity".to_owned(), String::new());
    let import = import_stocks(file, std::slice::from_ref(&none)).unwrap();
    assert_eq!(import.notes, ["ignored columns: \"Max Order Qty\""]);
    assert_fails(import_stocks(file, &[none.clone(), none]), "--column specifies multiple columns for max_quantity");
}

#[test]
fn rows_of_an_export_that_are_no_articles_are_skipped_and_named() {
    let file = b"# of item,name,price,quantity,image\n1,tee,,,\n2,tee-s,5,9,a.jpg\n2,,,,b.jpg";
    let import = import_stocks(file, &[]).unwrap();
    assert_eq!(import.stocks.len(), 1);
    assert_eq!(import.notes[1], "skipped lines with neither a price nor a quantity: 2, 4");
    assert_fails(import_stocks(b"name,price,quantity\nA,1,1\nB,,", &[]), "line 3: price is missing");
}

#[test]
fn rules_are_read_from_both_formats_and_hints_can_be_pasted() {
    let toml = "[[stock]]\nname = '-$A'\nprice = 1\nquantity = 9\nsellers = 'owners'\nmax_per_account = 2";
    let stocks = parse_stocks(toml).unwrap();
    assert_eq!(parse_stocks("name,price,quantity,Sellers,Max per account\n-$A,1,9,Owners,2").unwrap(), stocks);
    let command = "bazaar stocks add --price 1.00 --quantity 9 --sellers owners --max-per-account 2 -- '-$A'";
    assert_eq!(command_line(&stocks[0]), command);
    assert_fails(parse_stocks(&toml.replace("owners", "owner")), "line 5: sellers must be");
    assert_fails(parse_stocks(&toml.replace('2', "0")), "line 6: expected a whole number from 1");
    import_stocks(b"name,price,quantity,Max Qty\nA,1,9,5", &[("max_per_account".into(), "max qty".into())]).unwrap();
}

#[test]
fn an_update_has_only_the_values_in_the_file() {
    let read = |file: &str| stocks_file::import_stocks(file.as_bytes(), &[], Purpose::Update);
    let error = read("name,max_per_account\nA,None").unwrap_err().to_string();
    assert!(error.contains("None"), "{error}");
    let row = read("name,max_quantity,max_per_account\nA,none,").unwrap().stocks[0];
    assert_eq!((row.values, row.to_list()), (Update { max_quantity: Some(None), ..Update::default() }, None));
    assert!(read("name,prise\nA,1").unwrap_err().to_string().contains("is missing a price, a quantity or a rule"));
}
