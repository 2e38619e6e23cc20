//! Tracks recurring problems, such as a rejected snapshot. The caller can then log each one only when it starts, and
//! show it for as long as it lasts.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// The current problem, as text, for each key of type `K`.
#[derive(Debug)]
pub struct Problems<K>(Mutex<BTreeMap<K, String>>);

impl<K> Default for Problems<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Problems<K> {
    /// Records a problem for `key`, and returns whether it differs from the one that is already known. The comparison
    /// ignores digits, because a number such as the free space on a disk changes all the time.
    pub fn note(&self, key: K, problem: &str) -> bool {
        let without_digits = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
        let mut known = self.0.lock();
        if known.get(&key).is_some_and(|before| without_digits(before) == without_digits(problem)) {
            return false;
        }
        known.insert(key, problem.to_owned());
        true
    }

    /// Records that the problem for `key` is resolved.
    pub fn end(&self, key: &K) {
        self.0.lock().remove(key);
    }

    /// The current problem for `key`, if any.
    pub fn get(&self, key: &K) -> Option<String> {
        self.0.lock().get(key).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::Problems;

    #[test]
    fn a_problem_is_new_once_whatever_its_numbers_until_it_ends() {
        let problems = Problems::default();
        assert!(problems.note(2, "9 MB are needed, 3 MB are free"));
        assert!(!problems.note(2, "9 MB are needed, 1 MB are free"));
        assert_eq!(problems.get(&2).as_deref(), Some("9 MB are needed, 3 MB are free"));
        assert!(problems.note(2, "permission denied") && problems.note(3, "permission denied"));
        problems.end(&2);
        assert_eq!(problems.get(&2), None);
        assert!(problems.note(2, "permission denied"));
    }
}
