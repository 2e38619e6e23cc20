//! A map keyed by stock name, with fast lookups and ordered iteration.

use std::{
    collections::{BTreeSet, HashMap},
    ops::{Index, RangeBounds},
};

use super::StockName;

/// A map from stock names to values, with lookups by hash and iteration in name order. Entries are never removed.
///
/// A `BTreeMap` alone would be slower: names are large, so each lookup would miss the CPU cache many times.
#[derive(Debug, Clone)]
pub struct NameMap<V> {
    values: HashMap<StockName, V, foldhash::fast::RandomState>,
    /// The keys of `values`.
    names: BTreeSet<StockName>,
}

impl<V> NameMap<V> {
    pub fn len(&self) -> usize {
        self.names.len()
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub fn get(&self, name: &StockName) -> Option<&V> {
        self.values.get(name)
    }

    pub fn get_mut(&mut self, name: &StockName) -> Option<&mut V> {
        self.values.get_mut(name)
    }

    pub fn insert(&mut self, name: StockName, value: V) {
        self.values.insert(name, value);
        self.names.insert(name);
    }

    /// The values of the names in a range, in name order.
    pub fn range(&self, range: impl RangeBounds<StockName>) -> impl Iterator<Item = &V> {
        self.names.range(range).map(|name| &self.values[name])
    }
}

impl<V> Default for NameMap<V> {
    fn default() -> Self {
        Self::from_iter([])
    }
}

impl<V> Index<&StockName> for NameMap<V> {
    type Output = V;
    fn index(&self, name: &StockName) -> &V {
        &self.values[name]
    }
}

impl<V> FromIterator<(StockName, V)> for NameMap<V> {
    fn from_iter<I: IntoIterator<Item = (StockName, V)>>(entries: I) -> Self {
        let values = HashMap::from_iter(entries);
        Self { names: values.keys().copied().collect(), values }
    }
}
