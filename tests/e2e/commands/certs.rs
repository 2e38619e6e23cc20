//! `bazaar certs` with the files of another user.

use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown},
        process::CommandExt,
    },
    process::Command,
};

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, command::run, process::binary};

use super::local_cluster::UNPRIVILEGED;

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_renewed_key_that_cannot_keep_its_group_is_not_shared_with_another() -> Result<()> {
    let cluster = Cluster::prepare("")?;
    let directory = cluster.directory();
    chown(directory, Some(UNPRIVILEGED), None)?;
    // The other user may have no access to the checkout.
    let program = directory.join("bazaar");
    ensure!(Command::new("install").arg(binary("bazaar")).arg(&program).status()?.success(), "cannot copy the program");
    let certs = |verb| {
        let mut command = Command::new(&program);
        command.args(["certs", verb, "--dir", "certs", "--config"]).arg(cluster.config());
        command.current_dir(directory).uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        let done = run(command)?;
        ensure!(done.status.success(), "{done:?}");
        Ok(())
    };
    certs("init")?;
    let key = directory.join("certs/catalog.key");
    chown(&key, None, Some(0))?;
    fs::set_permissions(&key, Permissions::from_mode(0o640))?;
    certs("renew")?;
    let renewed = fs::metadata(&key)?;
    ensure!((renewed.gid(), renewed.mode() & 0o777) == (UNPRIVILEGED, 0o600), "{renewed:?}");
    Ok(())
}
