//! Files, numbers and tokens as people save and type them.

use std::{
    fs::{self, File},
    process::Output,
};

use bazaar_protocol::api::StockView;
use bazaar_runtime::text_file::SETTINGS;
use bazaar_shop::limits::STOCKS_MAX;
use tempfile::TempDir;

use crate::{
    fake::Fake,
    support::{bazaar, cluster_of_one, command, ended, in_time, text},
};

struct Shop {
    fake: Fake,
    directory: TempDir,
    config: String,
}

impl Shop {
    async fn open() -> Self {
        let fake = Fake::start().await;
        let directory = tempfile::tempdir().unwrap();
        let config = cluster_of_one(&fake, directory.path()).await;
        Self { fake, directory, config }
    }

    /// Runs a command in the directory that has the file `input`.
    async fn run(&self, line: &str) -> Output {
        let mut command = command(&self.fake, &line.split(' ').collect::<Vec<_>>());
        in_time(command.args(["--config", &self.config]).current_dir(&self.directory).output()).await.unwrap()
    }

    async fn run_with(&self, line: &str, input: impl AsRef<[u8]>) -> Output {
        fs::write(self.directory.path().join("input"), input).unwrap();
        self.run(line).await
    }

    /// The price in cents and the quantity.
    fn stock(&self, name: &str) -> Option<(u64, u64)> {
        self.fake.state().stocks.get(&name.parse().unwrap()).map(|stock| (stock.price.get(), stock.quantity))
    }
}

#[tokio::test]
async fn a_report_gives_the_same_stocks_in_every_encoding() {
    let report =
        "Lager März;;;\r\nName;Price;Quantity;Größe\r\nCup;4,20;30,0;groß\r\nPot;1.234,50;2;\r\nSumme;;32;\r\n";
    let marked = format!("\u{feff}{report}");
    let latin1 = report.chars().map(|character| u8::try_from(character).unwrap()).collect();
    for file in [latin1, marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), marked.into_bytes()] {
        let shop = Shop::open().await;
        let output = shop.run_with("stocks import input", file).await;
        ended(&output, 0, "skipped lines above the header: 1\n");
        ended(&output, 0, "skipped lines that add up other lines: 5\n");
        assert_eq!(["Cup", "Pot", "Summe"].map(|name| shop.stock(name)), [Some((420, 30)), Some((123_450, 2)), None]);
    }
}

#[tokio::test]
async fn an_import_of_a_token_file_does_not_show_the_token() {
    let shop = Shop::open().await;
    for (flags, end) in [("", ""), ("", "\n"), (" --update", "\r\n\r\n"), ("", "\n\n[[token]]\nname = 'till'\n")] {
        let output = shop.run_with(&format!("stocks import input{flags}"), format!("bazaar_5ec2e7{end}")).await;
        assert!(!text(&output.stderr).contains("5ec2e7"), "{output:?}");
        ended(&output, 2, "expected a table of stocks");
    }
}

#[tokio::test]
async fn an_import_adds_no_twin_but_stocks_add_does() {
    let shop = Shop::open().await;
    ended(&shop.run("stocks add 0017 --price 2 --quantity 50").await, 0, "");
    let file = "name,price,quantity\nCup,1,1\n17,2,3\n";
    let refused = shop.run_with("stocks import input --update", file).await;
    ended(&refused, 2, "17: line 3 looks like the existing stock 0017");
    ended(&refused, 2, "if a name is right, create its stock with");
    ended(&refused, 2, "bazaar stocks add --url ");
    assert_eq!((shop.stock("17"), shop.stock("Cup")), (None, None));
    ended(&shop.run("stocks add 17 --price 2 --quantity 3").await, 0, "");
    ended(&shop.run("stocks import input --update").await, 0, "");
    assert_eq!(shop.stock("Cup"), Some((100, 1)));

    let rounded: String = (0..100).map(|number| format!("4.{number:05}E+12,1,1\n")).collect();
    let output = shop.run_with("stocks import input --dry-run", format!("name,price,quantity\n{rounded}")).await;
    ended(&output, 2, "correct 100 stocks first");
    assert!(!text(&output.stdout).contains("would add"), "{output:?}");
    assert!(text(&output.stdout).ends_with("\nand 90 more, which --output json lists\n"), "{output:?}");
}

#[tokio::test]
async fn an_import_that_does_not_fit_beside_the_listed_and_removed_stocks_adds_none() {
    let shop = Shop::open().await;
    {
        let mut state = shop.fake.state();
        let model = state.stocks.values().next().unwrap().clone();
        let removed = |number| StockView { name: format!("old-{number:06}").parse().unwrap(), ..model.clone() };
        state.removed = (state.stocks.len()..STOCKS_MAX - 1).map(removed).collect();
    }
    let fitting = "name,price,quantity\nold-199000,1,1\nCup,1,1\n";
    for line in ["stocks import input --dry-run", "stocks import input"] {
        let output = shop.run_with(line, format!("{fitting}Pot,1,1\n")).await;
        ended(&output, 2, "it has 2 new stocks, but the cluster has room for 1 more");
    }
    assert!(shop.fake.state().keys.is_empty(), "a change was sent");
    ended(&shop.run_with("stocks import input", fitting).await, 0, "");
}

#[tokio::test]
async fn many_prices_that_differ_get_one_command() {
    let shop = Shop::open().await;
    let file = |price| (0..12).fold("name,price,quantity\n".to_owned(), |file, n| format!("{file}Cup{n},{price},1\n"));
    ended(&shop.run_with("stocks import input", file(1)).await, 0, "");
    let report = text(&shop.run_with("stocks import input", file(2)).await.stdout);
    assert_eq!(report.matches("stocks reprice").count(), 10, "{report}");
    let last = report.lines().last().unwrap();
    assert!(last.starts_with("and 2 more") && last.contains("input --update --column quantity="), "{report}");
    assert!(last.ends_with(&format!(" --config {}", shop.config)), "{report}");
    ended(&shop.run_with("stocks import input", "name,quantity\nCup1,2").await, 2, "import with --update");
}

#[tokio::test]
async fn every_price_and_quantity_on_the_command_line_follows_the_rule_of_the_import() {
    let shop = Shop::open().await;
    for line in [
        "stocks add Sofa --price 1.500 --quantity 2",
        "stocks add Sofa --price 1 --quantity 1.500",
        "stocks add Sofa --price 1 --quantity 2 --max-quantity 1.500",
        "stocks reprice BoarCo 1.500",
        "stocks restock BoarCo 1.500",
        "stocks lower BoarCo 1.500",
        "stocks set BoarCo --price 1.500",
        "stocks set BoarCo --on-hand 1.500",
        "buy BoarCo 1.500",
        "buy BoarCo 1 --price 1.500",
        "sell BoarCo 1 --limit-price 1.500",
        "return 1 1.500",
        "basket new buy BoarCo 1=1.500",
        "basket new sell BoarCo 1@1.500",
        "basket return 1 0:1.500",
    ] {
        ended(&shop.run(line).await, 2, "could mean 1500 or 1.5,");
    }
    assert!(shop.fake.state().keys.is_empty(), "a change was sent");
    ended(&shop.run("stocks add Sofa --price 1.500,5 --quantity 2.0").await, 0, "");
    assert_eq!(shop.stock("Sofa"), Some((150_050, 2)));
}

#[tokio::test]
async fn a_wrong_file_is_refused_and_reaches_the_terminal_escaped() {
    let shop = Shop::open().await;
    let input = shop.directory.path().join("input");
    for (line, limit) in
        [("stocks import input", "100 MiB"), ("basket new --file input", "1 MiB"), ("query BoarCo --ca input", "1 MiB")]
    {
        File::create(&input).unwrap().set_len(2 << 30).unwrap();
        ended(&shop.run(line).await, 1, &format!("cannot read input: it is larger than {limit}"));
        ended(&shop.run_with(line, b"PK\x03\x04\0\0").await, 1, "this is not plain text");
        let output = shop.run_with(line, "buy \x1b[2J\x1b]0;title\x07Mug\u{202e} 3\n").await;
        assert!(
            !output.status.success() && output.stderr.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\n')),
            "{output:?}"
        );
    }
    let output = shop.run_with("basket new --file input", format!("buy BoarCo {}", "x".repeat(100_000))).await;
    ended(&output, 2, r#"invalid line 1 "buy BoarCo xxx"#);
    assert!(output.stderr.len() < 1_000, "a long line is quoted only in part");
    // A pipe has no size to check beforehand.
    fs::write(&input, "buy BoarCo 1\n".repeat(100_000)).unwrap();
    let mut piped = command(&shop.fake, &["basket", "new", "--file", "-"]);
    ended(&in_time(piped.stdin(File::open(&input).unwrap()).output()).await.unwrap(), 1, "larger than 1 MiB");
}

#[tokio::test]
async fn a_token_is_read_without_what_windows_puts_around_it() {
    let fake = Fake::start().await;
    ended(&bazaar(&fake, &["buy", "BoarCo", "1", "--token", "\u{feff}secret\r"]).await, 0, "");
    assert_eq!(fake.state().authorizations, ["Bearer secret"]);
    let output = bazaar(&fake, &["buy", "BoarCo", "1", "--token", "one\r\nother"]).await;
    ended(&output, 2, r"--token or BAZAAR_TOKEN has the invalid character '\r'");
}

#[tokio::test]
async fn the_configuration_is_read_like_other_files() {
    let shop = Shop::open().await;
    let marked = format!("\u{feff}{}", fs::read_to_string(&shop.config).unwrap());
    let with_config = async |bytes: Vec<u8>| {
        fs::write(&shop.config, bytes).unwrap();
        shop.run("query BoarCo").await
    };
    ended(&with_config(marked.encode_utf16().flat_map(u16::to_le_bytes).collect()).await, 0, "");
    ended(&with_config("#\n".repeat(1 << 20).into()).await, 1, "larger than 1 MiB");
    ended(&with_config("\ninsecure\u{a0}= true".into()).await, 1, r"(the line has the character '\u{a0}')");
    ended(&with_config(r#""\u001b[2J" = 1"#.into()).await, 1, r"unknown setting `\u{1b}[2J`");
}

#[tokio::test]
async fn setup_copies_a_stocks_file_that_is_larger_than_a_file_of_settings() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let bundles = directory.path().join("bundles");
    let place = bundles.to_str().unwrap();
    ended(&bazaar(&fake, &["setup", "localhost", "--dir", place]).await, 0, "");
    let stock = |number| format!("[[stock]]\nname = 'Cup{number:060}'\nprice = 1\nquantity = 1\n");
    let stocks: String = (0..=SETTINGS.bytes() / stock(0).len() as u64).map(stock).collect();
    fs::write(bundles.join("operator/stocks.toml"), &stocks).unwrap();
    ended(&bazaar(&fake, &["setup", "--dir", place]).await, 0, "");
    assert!(fs::read_to_string(bundles.join("host-1/stocks.toml")).unwrap() == stocks);
}
