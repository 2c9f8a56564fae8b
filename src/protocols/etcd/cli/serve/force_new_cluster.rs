//! `--force-new-cluster` creates a single-member cluster from the data of a member whose cluster
//! has lost its quorum.
//!
//! The new cluster has a new id, so the old members cannot join or disrupt it. The old files are
//! kept. Each phase ends by renaming a directory, so a start after a crash either finds the old
//! data intact or completes the replacement.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use quorate_runtime::DataDir;

use super::settings::StartupPlan;
use quorate_cli::snapshot;

/// The successive names of the staging directory: while the new data is written, while the old
/// files are moved out, and while the new files are moved in.
const STAGE_DIRS: [&str; 3] = ["forcing", "forced", "forced-in"];
/// The subdirectory of the data directory that keeps the old files.
const BACKUP_DIR: &str = "before-force";

pub fn run(plan: &StartupPlan) -> Result<()> {
    let data_dir = &plan.config.data_dir;
    let backup_dir = data_dir.join(BACKUP_DIR);
    let new_dir = data_dir.join(STAGE_DIRS[0]);

    // Apply the flag only once. Otherwise, a flag left in a deployment manifest would remove all
    // new members at the next start.
    if backup_dir.exists() {
        tracing::warn!(
            "--force-new-cluster has been applied already: remove the flag. To apply it again, \
             delete {}",
            backup_dir.display()
        );
        return Ok(());
    }

    let error_context = || format!("--force-new-cluster: cannot prepare {}", new_dir.display());
    if new_dir.exists() {
        fs::remove_dir_all(&new_dir).with_context(error_context)?;
    }
    fs::create_dir(&new_dir).with_context(error_context)?;

    let file = new_dir.join("state");
    let mut config = plan.config.clone();
    config.data_dir = new_dir.clone();
    config.cluster = None;
    config.members = vec![(config.node, plan.own_url.address.clone())];
    snapshot::replay_all(&config.registry.protocols.realms(), data_dir, &file)?;
    let cluster = snapshot::restore(&file, &config)?;

    fs::remove_file(&file)
        .and_then(|()| rename_durably(&new_dir, &data_dir.join(STAGE_DIRS[1])))
        .with_context(error_context)?;
    tracing::warn!(
        "this member is now the only one of the new cluster {cluster}. Writes that it had not \
         received are lost. Its old files are in {}",
        backup_dir.display()
    );
    complete(data_dir)
}

/// Replaces the files of the data directory with those of a completely written staging directory,
/// if there is one. This function is safe to repeat after a crash.
pub fn complete(data_dir: &Path) -> Result<()> {
    let [_, ready_dir, installing_dir] = STAGE_DIRS.map(|stage| data_dir.join(stage));
    if !ready_dir.exists() && !installing_dir.exists() {
        return Ok(());
    }

    let _lock = DataDir::open(data_dir)?;
    let swap = || {
        if ready_dir.exists() {
            fs::create_dir_all(data_dir.join(BACKUP_DIR))?;
            move_files(data_dir, &data_dir.join(BACKUP_DIR))?;
            rename_durably(&ready_dir, &installing_dir)?;
        }
        move_files(&installing_dir, data_dir)?;
        fs::remove_dir_all(&installing_dir)?;
        File::open(data_dir)?.sync_all()
    };

    swap().map_err(|error| {
        anyhow!(
            "--force-new-cluster: {}: {error}; remove the cause, and start again",
            data_dir.display()
        )
    })
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.join(".."))?.sync_all()
}

/// Moves all regular files except the lock file, then syncs both directories.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_type()?.is_file() && entry.file_name() != "lock" {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    [to, from].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}
