//! `bazaar stocks`.

use std::fs;

use crate::{
    fake::Fake,
    support::{bazaar, cluster_of_one, ended, text},
};

#[tokio::test]
async fn an_import_changes_nothing_if_the_file_has_a_fault_and_retries_every_change() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let path = directory.path().join("new.csv");
    let import = ["stocks", "import", path.to_str().unwrap(), "--config", &config];

    fs::write(&path, "name,price,quantity\nNewCo,9.99,500\nOther,cheap,500\nThird,1\n").unwrap();
    let output = bazaar(&fake, &import).await;
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(
        stderr.contains("line 3: column \"price\" has \"cheap\"") && stderr.contains("line 4: expected 3 values"),
        "{stderr}"
    );
    assert!(fake.state().keys.is_empty(), "a change was sent");

    fs::write(&path, "name,price,quantity,colour\nNewCo,9.99,500,red\nBoarCo,15.99,1,\n").unwrap();
    fake.state().refused_trades = 1;
    fake.state().unknown_trades = 1;
    let output = bazaar(&fake, &import).await;
    let expected = "added 1 stock (NewCo)\nalready listed and not changed: 1 stock (BoarCo)\n\
                    different quantity in the file, not applied: 1 stock (BoarCo)\n";
    assert_eq!((output.status.code(), text(&output.stdout).as_str()), (Some(0), expected), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("ignored columns: \"colour\""), "{}", text(&output.stderr));
    let keys = fake.state().keys.clone();
    assert!(keys.len() == 3 && keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

#[tokio::test]
async fn a_change_with_an_unknown_outcome_can_be_repeated_with_its_key() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let add = ["stocks", "add", "NewCo", "--price", "9.99", "--quantity", "500", "--key", "k", "--config", &config];
    fake.state().unknown_trades = 1;
    let output = bazaar(&fake, &add).await;
    assert_eq!(output.status.code(), Some(4));
    assert!(text(&output.stderr).contains("retry safely with --key k"), "{}", text(&output.stderr));
    let expected = "added NewCo: 500 at 9.99 (duplicate key; nothing changed)\n";
    assert_eq!(text(&bazaar(&fake, &add).await.stdout), expected);
    let again = bazaar(&fake, &[&add[..7], &["--config", &config]].concat()).await;
    ended(&again, 5, "already_listed");
}

#[tokio::test]
async fn an_import_names_a_stock_that_somebody_else_has_counted_meanwhile() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let path = directory.path().join("count.csv");
    fs::write(&path, "name,price,quantity\nBoarCo,,7\nGameStart,2,1000\n").unwrap();
    let output = bazaar(&fake, &["stocks", "import", path.to_str().unwrap(), "--update", "--config", &config]).await;
    let expected = "GameStart: price 15.99 -> 2.00\nupdated 1 stock (GameStart)\ncannot import BoarCo: ";
    assert!(output.status.code() == Some(5) && text(&output.stdout).starts_with(expected), "{output:?}");
    ended(&output, 5, "1 stock changed concurrently");
    let flags = format!("--url {} --config {config}'", fake.url());
    ended(&output, 5, &format!("bazaar stocks {flags}, then use '"));
    ended(&output, 5, &format!("bazaar stocks set {flags}\n"));
}
