//! An abstract Raft log with committed entries only.

use bazaar_catalog::mirror::InventoryCopy;
use bazaar_protocol::internal::{InventorySnapshot, PublishBatch};
use bazaar_shop::{Cents, Stock, StockChange, StockName};

/// At the start, everything up to this index is applied and exposed.
pub const FIRST_INDEX: u64 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Content {
    /// The first entry of a new leader.
    Blank,
    Trade(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    /// Term of the leader that proposed it.
    pub term: u64,
    pub content: Content,
}

/// The first entry is a leader's blank entry; the stocks were listed before it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Log(Vec<Entry>);

impl Default for Log {
    fn default() -> Self {
        Self(vec![Entry { term: 1, content: Content::Blank }])
    }
}

impl Log {
    /// Returns the index of the new entry.
    pub fn append(&mut self, term: u64, content: Content) -> u64 {
        self.0.push(Entry { term, content });
        self.last_index()
    }

    pub fn last_index(&self) -> u64 {
        self.0.len() as u64
    }

    pub fn trades(&self) -> usize {
        self.0.iter().filter(|entry| matches!(entry.content, Content::Trade(_))).count()
    }

    /// The entries in `(after, through]`, with their indexes.
    pub fn range(&self, after: u64, through: u64) -> impl Iterator<Item = (u64, Entry)> + '_ {
        let numbered = (1..).zip(self.0.iter().copied());
        numbered.filter(move |(index, _)| *index > after && *index <= through)
    }

    /// The version of a stock after an index.
    pub fn version(&self, stock: usize, index: u64) -> u64 {
        1 + self.range(0, index).filter(|(_, entry)| entry.content == Content::Trade(stock)).count() as u64
    }

    /// The batch that a leader publishes for `(previous, through]`.
    pub fn batch(&self, previous: u64, through: u64) -> PublishBatch {
        let changes = self.range(previous, through).filter_map(|(index, entry)| match entry.content {
            Content::Blank => None,
            Content::Trade(stock) => Some(StockChange {
                previous_version: Some(self.version(stock, index - 1)),
                stock: self.stock(stock, index),
            }),
        });
        PublishBatch { previous, through, changes: StockChange::merge(changes) }
    }

    /// The leader's inventory at an index.
    pub fn snapshot(&self, stocks: usize, index: u64) -> InventorySnapshot {
        let stocks = (0..stocks).map(|stock| self.stock(stock, index)).collect();
        InventorySnapshot { index, stocks }
    }

    /// The copy of a catalog that applied everything up to an index.
    pub fn copy(&self, stocks: usize, index: u64) -> InventoryCopy {
        let stocks = (0..stocks).map(|stock| (name(stock), self.stock(stock, index))).collect();
        InventoryCopy { applied: index, stocks }
    }

    /// A stock after an index. Only its version matters to the model.
    fn stock(&self, stock: usize, index: u64) -> Stock {
        let price = Cents::new(100).expect("a small price");
        let version = self.version(stock, index);
        Stock {
            name: name(stock),
            price,
            on_hand: 100,
            trade_volume: 0,
            version,
            max_quantity: None,
            is_removed: false,
            is_open: true,
            counted_version: 1,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
        }
    }
}

pub fn name(stock: usize) -> StockName {
    StockName::new(["S", "U"][stock]).expect("a letter is a name")
}
