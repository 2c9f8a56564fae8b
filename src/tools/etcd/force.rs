//! `--force-new-cluster`: makes a cluster of one member from the data of a member whose majority is lost.
//!
//! The new cluster has a new id, so the old members can never join it or disturb it. The old files are kept. Each stage ends with
//! the renaming of a folder, so a start after a crash either finds the old directory intact, or completes the exchange.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use quorate_drive::Dir;

use super::settings::Plan;
use crate::tools::snapshot;

/// The folder of the new directory: while it is made, while the old files leave, and while its own files take their place.
const STAGES: [&str; 3] = ["forcing", "forced", "forced-in"];
/// The folder for the old files.
const FORMER: &str = "before-force";

pub fn run(plan: &Plan) -> Result<(), String> {
    let data = &plan.config.data;
    let (former, new) = (data.join(FORMER), data.join(STAGES[0]));
    // Otherwise a flag that was left in a manifest would expel all new members at the next start.
    if former.exists() {
        tracing::warn!(
            "--force-new-cluster has been applied already: remove the flag. To apply it again, delete {}",
            former.display()
        );
        return Ok(());
    }
    let at = |why: io::Error| format!("--force-new-cluster: {}: {why}", new.display());
    if new.exists() {
        fs::remove_dir_all(&new).map_err(at)?;
    }
    fs::create_dir(&new).map_err(at)?;
    let (file, mut config) = (new.join("state"), plan.config.clone());
    (config.data, config.cluster, config.members) =
        (new.clone(), None, vec![(config.node, plan.own.place.clone())]);
    snapshot::replay_all(data, &file)?;
    let cluster = snapshot::restore(&file, &config)?;
    fs::remove_file(&file).and_then(|()| rename(&new, &data.join(STAGES[1]))).map_err(at)?;
    tracing::warn!(
        "this member is now the only one of the new cluster {cluster}. Writes that it had not received are lost. Its old files \
         are in {}",
        former.display()
    );
    complete(data)
}

/// Puts a new directory that is ready in the place of the old one, if there is one.
pub fn complete(data: &Path) -> Result<(), String> {
    let [_, ready, entering] = STAGES.map(|stage| data.join(stage));
    if !ready.exists() && !entering.exists() {
        return Ok(());
    }
    let _locked = Dir::open(data).map_err(|why| why.to_string())?;
    let exchange = || {
        if ready.exists() {
            fs::create_dir_all(data.join(FORMER))?;
            move_files(data, &data.join(FORMER))?;
            rename(&ready, &entering)?;
        }
        move_files(&entering, data)?;
        fs::remove_dir_all(&entering)?;
        File::open(data)?.sync_all()
    };
    exchange().map_err(|why| {
        format!("--force-new-cluster: {}: {why}; remove the cause, and start again", data.display())
    })
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.join(".."))?.sync_all()
}

/// Moves all files but the lock. Folders stay.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_type()?.is_file() && entry.file_name() != "lock" {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    [to, from].into_iter().try_for_each(|folder| File::open(folder)?.sync_all())
}
