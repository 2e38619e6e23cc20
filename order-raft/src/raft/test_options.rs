//! Checks the options with which RocksDB runs a database. Most of them take effect only with gigabytes of data.

use std::{fs, path::Path};

use bazaar_runtime::storage::disk::{INFO_LOG_BYTES_MAX, INFO_LOGS_KEPT, TABLE_FORMAT, WRITEBACK_BYTES};

/// The newest `OPTIONS` file of a database, in which RocksDB records what is in effect.
pub(crate) struct OptionsFile(String);

impl OptionsFile {
    pub(crate) fn of(directory: &Path) -> Self {
        let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let newest = names.filter(|name| name.starts_with("OPTIONS-")).max().unwrap();
        Self(fs::read_to_string(directory.join(newest)).unwrap())
    }

    fn value(&self, section: &str, name: &str) -> &str {
        let (_, rest) = self.0.split_once(&format!("[{section}]\n")).unwrap();
        let mut lines = rest.lines().take_while(|line| !line.starts_with('['));
        lines.find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('=')).unwrap()
    }

    /// `expected` has settings of the form `name=value`, separated by spaces.
    fn check(&self, section: &str, expected: &str) {
        for (name, value) in expected.split_whitespace().map(|setting| setting.split_once('=').unwrap()) {
            assert_eq!(self.value(section, name), value, "{name} in {section}");
        }
    }

    /// Checks the `expected` settings of the whole database, and the limits on threads and files that each one has.
    pub(crate) fn check_database(&self, expected: &str) {
        self.check("DBOptions", expected);
        self.check("DBOptions", "atomic_flush=true max_background_jobs=2 max_file_opening_threads=1");
        self.check("DBOptions", &format!("keep_log_file_num={INFO_LOGS_KEPT} max_log_file_size={INFO_LOG_BYTES_MAX}"));
        self.check("DBOptions", &format!("bytes_per_sync={WRITEBACK_BYTES}"));
        let open_files: i32 = self.value("DBOptions", "max_open_files").parse().unwrap();
        assert!((1..=256).contains(&open_files), "{open_files} open files");
    }

    pub(crate) fn check_family(&self, family: &str, expected: &str) {
        self.check(&format!("CFOptions \"{family}\""), expected);
    }

    /// Checks the `expected` settings of a family's table files, and that the previous release can read these.
    pub(crate) fn check_tables(&self, family: &str, expected: &str) {
        let expected = format!("format_version={TABLE_FORMAT} checksum=kXXH3 {expected}");
        self.check(&format!("TableOptions/BlockBasedTable \"{family}\""), &expected);
    }
}
