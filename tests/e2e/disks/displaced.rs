//! Another directory appears at the path of a running process, or its own disappears.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::disk::{SmallDisk, copy_directory, files},
    process::{Process, binary},
    refusal::check_reason,
    wait_until,
};

use super::{SMALL_SNAPSHOTS, trade};

const WITH_DATA: [Name; 4] = [Name::Replica(1), Name::Replica(2), Name::Replica(3), Name::Catalog];

fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    files(directory)?.into_iter().map(|file| Ok((file.strip_prefix(directory)?.to_owned(), fs::read(&file)?))).collect()
}

/// Waits until a process exits for this reason, with a code after which its supervisor restarts it.
async fn stops(cluster: &mut Cluster, name: Name, reason: &str) -> Result<()> {
    let (code, errors) = cluster.wait_exit(name).await?;
    ensure!(code == 1, "{name} exited with {code}: {errors:?}");
    check_reason(&errors.concat(), &format!("the data directory {} {reason}", cluster.data(name).display()))
}

#[tokio::test]
async fn init_after_a_late_mount_leaves_the_old_cluster_intact() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "20").await?;
    cluster.kill_all()?;
    let mut disks = Vec::new();
    for name in WITH_DATA {
        let disk = cluster.data(name).with_extension("disk");
        fs::rename(cluster.data(name), &disk)?;
        disks.push((contents(&disk)?, disk));
        cluster.launch(name)?;
        cluster.wait_alive(name).await?;
    }
    cluster.wait_status("no cluster yet").await?;
    for (name, (_, disk)) in WITH_DATA.into_iter().zip(&disks) {
        cluster.signal(name, "STOP")?;
        fs::rename(cluster.data(name), cluster.data(name).with_extension("hidden"))?;
        symlink(disk, cluster.data(name))?;
    }
    // The command races with the replicas' exits, so it may fail or succeed.
    let init = cluster.start_bazaar("init", &["init"])?;
    WITH_DATA.into_iter().try_for_each(|name| cluster.signal(name, "CONT"))?;
    for (name, (before, disk)) in WITH_DATA.into_iter().zip(&disks) {
        stops(&mut cluster, name, "was replaced by another directory").await?;
        ensure!(contents(disk)? == *before, "{name} has changed {}", disk.display());
    }
    drop(init);
    cluster.names().try_for_each(|name| cluster.launch(name))?;
    cluster.wait_all_ready().await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn busy_processes_write_nothing_into_a_directory_that_takes_the_place_of_theirs() -> Result<()> {
    // Each snapshot makes RocksDB create and delete files.
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    let records = trade(&cluster, "100").await?;
    for name in WITH_DATA {
        let data = cluster.data(name);
        let own = data.with_extension("own");
        let load = cluster.start_bazaar("load", &["workload", "--all-stocks", "--prob", "1", "--duration-s", "600"])?;
        let orders = cluster.all_orders().await?.len();
        wait_until("clients trade", || async { (cluster.all_orders().await.ok()?.len() > orders).then_some(()) })
            .await?;
        cluster.signal(name, "STOP")?;
        fs::rename(&data, &own)?;
        copy_directory(&own, &data)?;
        let before = contents(&data)?;
        cluster.signal(name, "CONT")?;
        stops(&mut cluster, name, "was replaced by another directory").await?;
        drop(load);
        ensure!(contents(&data)? == before, "{name} has written into the new directory");
        fs::remove_dir_all(&data)?;
        fs::rename(&own, &data)?;
        cluster.restart(name).await?;
    }
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_directory_that_disappears_is_not_created_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for name in WITH_DATA {
        fs::rename(cluster.data(name), cluster.data(name).with_extension("gone"))?;
        stops(&mut cluster, name, "disappeared").await?;
        ensure!(!cluster.data(name).exists(), "{name} has created a new directory");
    }
    Ok(())
}

#[tokio::test]
async fn a_directory_that_is_emptied_stays_empty() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    trade(&cluster, "100").await?;
    for name in WITH_DATA {
        let data = cluster.data(name);
        let aside = data.with_extension("aside");
        fs::create_dir(&aside)?;
        cluster.signal(name, "STOP")?;
        for entry in fs::read_dir(&data)?.collect::<Result<Vec<_>, _>>()? {
            fs::rename(entry.path(), aside.join(entry.file_name()))?;
        }
        cluster.signal(name, "CONT")?;
        stops(&mut cluster, name, "was emptied").await?;
        ensure!(fs::read_dir(&data)?.count() == 0, "{name} has written into the empty directory");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn nothing_is_written_below_a_disk_that_is_unmounted() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    let names = [Name::Replica(REPLICAS[0]), Name::Catalog];
    let disks = names.iter().map(|name| SmallDisk::mount(&cluster.data(*name), 256)).collect::<Result<Vec<_>>>()?;
    cluster.launch_all().await?;
    trade(&cluster, "100").await?;
    drop(disks);
    for name in names {
        stops(&mut cluster, name, "was replaced by another directory").await?;
        ensure!(fs::read_dir(cluster.data(name))?.count() == 0, "{name} has written into the mount point");
    }
    Ok(())
}

/// A replica works inside its data directory, and restarts itself for a restore.
#[tokio::test]
async fn relative_paths_keep_their_meaning_in_a_restart() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let backup = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", &backup.to_string_lossy()]).await?;
    let name = Name::Replica(1);
    cluster.kill(name);
    symlink(binary("bazaar-order-raft"), cluster.directory().join("server"))?;
    let directory = cluster.directory().to_string_lossy().into_owned();
    let start = ["-c", r#"cd "$0" && exec ./server --id 1 --config cluster.toml --data replica-1"#, &directory];
    let log = cluster.directory().join("relative.log");
    let _replica = Process::start("/bin/sh", start, &log)?;
    cluster.wait_status("Healthy").await?;
    let restored = cluster.restore(&backup).await?;
    cluster.wait_status("Healthy").await?;
    let id = restored["cluster_id"].as_str().unwrap_or_default();
    ensure!(cluster.health(1).await?.cluster_id.as_deref() == Some(id), "{restored}");
    ensure!(fs::read_to_string(&log)?.contains(&format!("is now in replica-1/before-{id}")));
    Ok(())
}
