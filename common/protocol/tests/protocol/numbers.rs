//! Prices and quantities as people write them.

use bazaar_protocol::input::numbers;

#[test]
fn a_number_with_one_meaning_is_read() {
    for (cents, spellings) in [
        (420, &["4.20", "4,20", "4,2", "4.2000", "04.20", "+4.2", " 4.20 ", "$4.20", "4,20\u{a0}€"][..]),
        (50, &["0.5", ".5", ",50", "0.500", "0,500"]),
        (0, &["0", "0.000", "0,"]),
        (
            123_450,
            &["1234.5", "1234.500", "1,234.50", "1.234,50", "1 234,5", "1\u{202f}234,50", "1'234.50", "1,234.500"],
        ),
        (100_000_000_000, &["1000000000", "1,000,000,000", "1.000.000.000,00"]),
    ] {
        for text in spellings {
            assert_eq!(numbers::price(text).map(|price| price.get()), Ok(cents), "{text}");
        }
    }
    for text in ["2000", "2000.0", "2000,0000", "2 000", "2'000", "2,000.00", "2.000,0"] {
        assert_eq!(numbers::units(text), Ok(2_000), "{text}");
    }
}

#[test]
fn a_number_that_is_ambiguous_or_needs_rounding_is_refused() {
    for (reason, spellings) in [
        ("could mean", &["1.500", "1,500", "12.000", "999,990", "$1,500", "001.500"][..]),
        ("exponent", &["1e3", "1.23E+03", "1,23E+03"]),
        ("expected a", &["0.125", "4.199999999", "1,234.567", "", ".", "-1", "(1)", "NaN", "inf", "5%", "5 ¢", "$5€"]),
        ("expected a", &["1,23,4", "1.2.3", "12.05.2027", "1,234,56", "1 23", "1,234 567", "1.234.5", "４", "0x10"]),
        ("expected a", &["1000000000000001", "99999999999999999999999"]),
    ] {
        for text in spellings {
            let error = numbers::price(text).expect_err(text).0;
            assert!(error.contains(reason), "{text}: {error}");
            numbers::units(text).expect_err(text);
        }
    }
    for text in ["2.5", "0", "$2", "1000000001"] {
        assert_eq!(numbers::trade_quantity(text).unwrap_err().0, "expected a whole number from 1 to 1000000000");
    }
}
