//! A part of a state. States share it until one changes it, and its hash is computed only once.

use std::{
    cell::Cell,
    hash::{BuildHasher, Hash, Hasher},
    ops::Deref,
    rc::Rc,
};

/// Hashes a state or a part of it, the same way in every run.
pub(crate) fn fingerprint_of(value: impl Hash) -> u64 {
    foldhash::quality::FixedState::default().hash_one(value)
}

/// Cloning is cheap: it does not copy the value.
#[derive(Debug)]
pub struct Part<T>(Rc<Hashed<T>>);

#[derive(Debug, Clone)]
struct Hashed<T> {
    value: T,
    /// Cached hash of the value.
    hash: Cell<Option<u64>>,
}

impl<T> Part<T> {
    pub fn new(value: T) -> Self {
        Self(Rc::new(Hashed { value, hash: Cell::new(None) }))
    }

    /// Whether both are the same allocation, not only equal.
    pub fn is(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }
}

impl<T: Clone> Part<T> {
    /// Returns a mutable reference (copy-on-write).
    pub fn change(&mut self) -> &mut T {
        let hashed = Rc::make_mut(&mut self.0);
        hashed.hash.set(None);
        &mut hashed.value
    }
}

impl<T> Clone for Part<T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Hash> Hash for Part<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let hash = self.0.hash.get().unwrap_or_else(|| fingerprint_of(&self.0.value));
        self.0.hash.set(Some(hash));
        hash.hash(state);
    }
}
