//! The current HTML of each part of the dashboard. Browsers get only the parts that changed since their last update.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;
use tokio::time::Instant;

/// A message to the browser: new HTML for a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Part {
    pub(crate) name: &'static str,
    pub(crate) html: Arc<str>,
}

/// The current HTML of all parts, and the number of the update in which each one last changed.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    /// The number of updates so far.
    pub(crate) updates: u64,
    pub(crate) updated_at: Option<Instant>,
    /// Each part with the update that changed it last.
    parts: Vec<(u64, Part)>,
}

impl Parts {
    /// Stores the newly rendered parts, given as name and HTML. A part counts as changed only if its HTML differs.
    pub(crate) fn update(&mut self, fresh: Vec<(&'static str, String)>) {
        self.updates += 1;
        self.updated_at = Some(Instant::now());
        // Each entry pairs the number of the update that last changed a part with that part. An unchanged part keeps
        // its entry, and so its old number.
        let known: BTreeMap<&str, &(u64, Part)> = self.parts.iter().map(|entry| (entry.1.name, entry)).collect();
        let entry = |(name, html): (&'static str, String)| match known.get(name) {
            Some(entry) if *entry.1.html == *html => (*entry).clone(),
            _ => (self.updates, Part { name, html: html.into() }),
        };
        self.parts = fresh.into_iter().map(entry).collect();
    }

    /// Returns the parts that have changed since update number `update`. With 0, returns all parts.
    pub(crate) fn changed_after(&self, update: u64) -> impl Iterator<Item = &Part> {
        self.parts.iter().filter(move |(changed, _)| *changed > update).map(|(_, part)| part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_browser_gets_only_what_changed_since_its_last_update() {
        let mut parts = Parts::default();
        parts.update(vec![("a", "1".into()), ("b", "1".into())]);
        parts.update(vec![("a", "2".into()), ("b", "1".into())]);
        let texts = |update| {
            let changed = parts.changed_after(update).map(|part| format!("{}{}", part.name, part.html));
            changed.collect::<Vec<_>>()
        };
        assert_eq!((texts(0), texts(1), texts(2)), (vec!["a2".into(), "b1".into()], vec!["a2".into()], vec![]));
    }
}
