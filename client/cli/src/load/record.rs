//! Records of the orders that a cluster has acknowledged to a client.
//!
//! A client compares its records with the stored orders to find out whether the cluster has lost or changed any. It can
//! also save them in a file, one JSON object per line, for `bazaar check --records`.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{Read, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::{ClusterId, api::OrderView};
use bazaar_shop::{IdempotencyKey, Quantity, Side, StockName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How each line of a [`RecordFile`] begins.
const LINE_START: &[u8] = br#"{"number":"#;

/// A client's record of an acknowledged order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub number: u64,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    pub stock_version: u64,
    pub key: IdempotencyKey,
}

impl Record {
    /// Compares this record with the stored order. Returns a description of the difference, or `None` if they match.
    pub fn difference(&self, order: &OrderView) -> Option<String> {
        let stored = Self::from(order.clone());
        if stored == *self {
            return None;
        }
        Some(format!("order {} was acknowledged as {self}, but is {stored}", self.number))
    }
}

impl From<OrderView> for Record {
    /// Keeps the fields of an order that a later check compares.
    fn from(OrderView { number, name, side, quantity, stock_version, key, .. }: OrderView) -> Self {
        Self { number, name, side, quantity, stock_version, key }
    }
}

impl std::fmt::Display for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { number, name, side, quantity, stock_version, key } = self;
        write!(f, "number {number}: {side} {quantity} {name} at version {stock_version} under key {key}")
    }
}

/// One line of a [`RecordFile`]. `R` is `&Record` for writing and `Record` for reading.
#[derive(Serialize, Deserialize)]
struct SavedOrder<R> {
    #[serde(flatten)]
    record: R,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_id: Option<ClusterId>,
}

/// A file to which clients append records. The file is not buffered, so a record survives if the process is killed
/// right after appending it.
#[derive(Debug)]
pub struct RecordFile {
    file: Mutex<File>,
}

impl RecordFile {
    /// Opens the file for appending, creating it if needed. Refuses a file that has other contents.
    pub fn open(path: &Path) -> Result<Self> {
        let open = || {
            let mut file = OpenOptions::new().create(true).append(true).open(path)?;
            if let Some(last) = file.metadata()?.len().checked_sub(1) {
                let existing = File::open(path)?;
                let mut start = Vec::new();
                (&existing).take(LINE_START.len() as u64).read_to_end(&mut start)?;
                ensure!(LINE_START.starts_with(&start), "it does not begin as 'bazaar workload' writes it");
                // A killed client can leave an incomplete line, which must not swallow the next record.
                let mut end = [0];
                existing.read_exact_at(&mut end, last)?;
                if end != *b"\n" {
                    file.write_all(b"\n")?;
                }
            }
            Ok(Self { file: Mutex::new(file) })
        };
        open().with_context(|| format!("cannot append to {}; choose another file with --records", path.display()))
    }

    /// Appends a record with a single write, so that concurrent clients and processes do not interleave their lines.
    pub fn append(&self, record: &Record, cluster_id: Option<ClusterId>) -> std::io::Result<()> {
        let mut line = serde_json::to_vec(&SavedOrder { record, cluster_id })?;
        line.push(b'\n');
        self.file.lock().write_all(&line)
    }
}

/// Records by order number.
pub type Records = BTreeMap<u64, Record>;

/// What a [`RecordFile`] contains.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SavedRecords {
    /// The records of the last cluster in the file.
    pub records: Records,
    /// That cluster, if the file names it.
    pub cluster: Option<ClusterId>,
    /// How many records belong to earlier clusters. They cannot be checked, because a cluster that was restored from a
    /// backup can reuse their order numbers.
    pub of_earlier_clusters: usize,
    /// How many lines are incomplete, as a killed client can leave them.
    pub incomplete: usize,
}

/// Parses the text of a [`RecordFile`]. Any invalid line except an incomplete one is an error, and so are two different
/// records with the same order number.
pub fn parse_records(text: &str) -> Result<SavedRecords> {
    let mut records = Records::new();
    let mut cluster = None;
    let mut of_earlier_clusters = 0;
    let mut incomplete = 0;
    for (at, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let SavedOrder::<Record> { record, cluster_id } = match serde_json::from_str(line) {
            Err(error) if error.is_eof() => {
                incomplete += 1;
                continue;
            }
            parsed => parsed.with_context(|| format!("invalid record in line {}", at + 1))?,
        };
        // A line without an id, as the tour writes it, belongs to the same cluster as the lines around it.
        if let Some(id) = cluster_id {
            if cluster.as_ref().is_some_and(|previous| *previous != id) {
                of_earlier_clusters += std::mem::take(&mut records).len();
            }
            cluster = Some(id);
        }
        if let Some(other) = records.get(&record.number)
            && *other != record
        {
            bail!("two acknowledged orders have the same number: {other}, and {record}");
        }
        records.insert(record.number, record);
    }
    Ok(SavedRecords { records, cluster, of_earlier_clusters, incomplete })
}

#[cfg(test)]
mod tests {
    use bazaar_shop::Cents;

    use super::*;

    fn record(number: u64) -> Record {
        Record {
            number,
            name: StockName::new("BoarCo").unwrap(),
            side: Side::Buy,
            quantity: Quantity::new(3).unwrap(),
            stock_version: 12,
            key: IdempotencyKey::new("k-1").unwrap(),
        }
    }

    fn order(number: u64) -> OrderView {
        let Record { name, side, quantity, stock_version, key, .. } = record(number);
        let price = Cents::new(100).unwrap();
        OrderView {
            transaction_number: None,
            number,
            name,
            side,
            quantity,
            price,
            stock_version,
            time: bazaar_shop::Timestamp::from_millis(0),
            reference: None,
            key,
            account: None,
            basket: None,
            returns: None,
            restock: None,
            returned: None,
        }
    }

    #[test]
    fn a_change_of_any_field_is_a_difference() {
        assert_eq!(record(7).difference(&order(7)), None);
        let changed = [
            OrderView { name: StockName::new("X").unwrap(), ..order(7) },
            OrderView { side: Side::Sell, ..order(7) },
            OrderView { quantity: Quantity::new(4).unwrap(), ..order(7) },
            OrderView { stock_version: 13, ..order(7) },
            OrderView { key: IdempotencyKey::new("k-2").unwrap(), ..order(7) },
            order(8),
        ];
        for other in changed {
            assert!(record(7).difference(&other).is_some(), "{other:?}");
        }
        assert_eq!(
            record(7).difference(&OrderView { side: Side::Sell, ..order(8) }).unwrap(),
            "order 7 was acknowledged as number 7: buy 3 BoarCo at version 12 under key k-1, \
             but is number 8: sell 3 BoarCo at version 12 under key k-1"
        );
    }

    #[test]
    fn a_line_that_is_cut_off_at_any_byte_costs_no_other_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let append = |number| RecordFile::open(&path).unwrap().append(&record(number), "c".parse().ok()).unwrap();
        append(1);
        append(2);
        let written = std::fs::read_to_string(&path).unwrap();
        for length in written.len() / 2 + 1..=written.len() {
            std::fs::write(&path, &written[..length]).unwrap();
            append(3);
            let text = std::fs::read_to_string(&path).unwrap();
            let SavedRecords { records, incomplete, .. } = parse_records(&text).unwrap();
            let expected = if length < written.trim_end().len() { (vec![1, 3], 1) } else { (vec![1, 2, 3], 0) };
            assert_eq!((Vec::from_iter(records.into_keys()), incomplete), expected, "{text}");
            assert_eq!(text.lines().count(), 3, "{text}");
        }
    }

    #[test]
    fn records_of_a_replaced_cluster_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let lines = [(Some("c"), 1, 12), (None, 2, 13), (Some("restored-1"), 2, 99)];
        for (cluster, number, stock_version) in lines {
            let file = RecordFile::open(&path).unwrap();
            file.append(&Record { stock_version, ..record(number) }, cluster.map(|id| id.parse().unwrap())).unwrap();
        }
        let SavedRecords { records, cluster, .. } = parse_records(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert_eq!(cluster.as_deref(), Some("restored-1"));
        assert_eq!(records.into_values().collect::<Vec<_>>(), [Record { stock_version: 99, ..record(2) }]);
    }

    #[test]
    fn records_without_a_cluster_id_belong_to_the_same_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        for (cluster, number) in [(None, 1), (Some("c"), 2), (None, 3), (Some("c"), 4)] {
            RecordFile::open(&path).unwrap().append(&record(number), cluster.map(|id| id.parse().unwrap())).unwrap();
        }
        let SavedRecords { records, cluster, .. } = parse_records(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert_eq!((records.len(), cluster.as_deref()), (4, Some("c")));
    }

    #[test]
    fn invalid_lines_and_duplicate_numbers_are_errors() {
        let error = |text: &str| parse_records(text).unwrap_err().to_string();
        assert_eq!(error("\nnonsense\n"), "invalid record in line 2");
        let one = serde_json::to_string(&record(1)).unwrap();
        let other = serde_json::to_string(&Record { stock_version: 99, ..record(1) }).unwrap();
        assert!(parse_records(&format!("{one}\n{one}\n")).is_ok());
        assert_eq!(
            error(&format!("{one}\n{other}\n")),
            "two acknowledged orders have the same number: number 1: buy 3 BoarCo at version 12 under key k-1, \
             and number 1: buy 3 BoarCo at version 99 under key k-1"
        );
    }
}
