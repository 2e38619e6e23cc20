//! `bazaar-catalog --check`.

use std::{fs, process::Command};

use bazaar_runtime::storage::data_dir::DataDir;

#[test]
fn the_check_refuses_a_name_that_cannot_be_listed_and_a_data_directory_of_something_else() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:0'\npeers = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";
    fs::write(path("cluster.toml"), format!("[catalog]\nservice = '127.0.0.1:0'\n{replica}")).unwrap();
    let check = |name: &str| {
        fs::write(path("stocks.csv"), format!("name,price,quantity\n{name},1,1\n")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_bazaar-catalog"));
        command.current_dir(directory.path());
        command.args(["--check", "--config", "cluster.toml", "--stocks", "stocks.csv", "--data", "data"]);
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (passed, log) = check("A");
    assert!(passed && !path("data").exists(), "{log}");
    let (passed, log) = check("..");
    assert!(!passed && log.contains("stocks.csv") && log.contains("must contain a letter or a digit"), "{log}");
    fs::create_dir(path("data")).unwrap();
    fs::write(path("data/photo.jpg"), "").unwrap();
    let (passed, log) = check("A");
    assert!(!passed && log.contains("is not a data directory, but contains \"photo.jpg\""), "{log}");
    // The released versions write format 4.
    for (format, is_accepted) in [(4, true), (5, false)] {
        DataDir::write_marker(&path("data"), "catalog", format).unwrap();
        let (passed, log) = check("A");
        assert_eq!((passed, log.contains("data from a newer version")), (is_accepted, !is_accepted), "{log}");
    }
}
