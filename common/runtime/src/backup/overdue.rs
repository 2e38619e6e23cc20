//! Detects that the daily backups have stopped.
//!
//! The backup timer can fail silently. It writes to `backups`, next to the replicas' data directories, so each replica
//! checks that directory, and its warning reaches `bazaar status` and the alerts.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use crate::{
    storage::anchor,
    telemetry::warnings::{self, Topic},
};

/// One backup a day, with slack for the timer's jitter and for a long backup.
const AGE_MAX: Duration = Duration::from_hours(30);
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// Warns while there is a `backups` directory next to the data directory, but no recent backup in it. Never returns.
pub async fn watch(data: &Path) {
    loop {
        let directory = anchor::beside(data, "backups");
        // This fails only while the runtime shuts down.
        if let Ok(text) = tokio::task::spawn_blocking(move || warning(&directory, SystemTime::now())).await {
            warnings::set(Topic::Backup, "", text);
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn warning(directory: &Path, now: SystemTime) -> Option<String> {
    let backups =
        fs::read_dir(directory).ok()?.flatten().filter(|file| file.path().extension() == Some("backup".as_ref()));
    let newest = backups.filter_map(|file| file.metadata().ok()?.modified().ok()).max();
    // If no backup has ever succeeded, measure from the first attempt, which created the directory.
    let age = now.duration_since(newest.or_else(|| directory.metadata().ok()?.created().ok())?).ok()?;
    (age > AGE_MAX).then(|| {
        let directory = directory.display();
        let hours = age.as_secs() / 3_600;
        format!("no backup for {hours} hours in {directory}; see \"Daily backups\" in docs/guides/backup.md")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_and_recent_backup_counts() {
        let directory = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let add = |name, hours_ago| {
            let file = fs::File::create(directory.path().join(name)).unwrap();
            file.set_modified(now - Duration::from_hours(hours_ago) - Duration::from_secs(1)).unwrap();
            warning(directory.path(), now)
        };
        assert_eq!(warning(&directory.path().join("missing"), now), None);
        let expected = format!("no backup for 49 hours in {};", directory.path().display());
        assert!(add("a.backup", 49).unwrap().starts_with(&expected));
        assert!(add("b.backup.partial", 1).is_some());
        assert_eq!(add("b.backup", 25), None);
    }

    #[test]
    fn a_replica_warns_of_old_backups_beside_its_data_directory() {
        crate::testing::alone(async || {
            fs::create_dir("backups").unwrap();
            let file = fs::File::create("backups/a.backup").unwrap();
            file.set_modified(SystemTime::now() - Duration::from_mins(30 * 60 + 1)).unwrap();
            tokio::spawn(watch(Path::new("replica-1")));
            crate::testing::wait_until("there is a warning", || !warnings::of(Topic::Backup).is_empty()).await;
            assert!(warnings::all()[0].starts_with("no backup for 30 hours"), "{:?}", warnings::all());
        });
    }
}
