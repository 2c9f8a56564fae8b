//! Opens an archive, and reads and writes its objects.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use quorate_base::ClusterId;

use crate::envelope::{Defect, Envelope, Key};
use crate::objects::{self, FORMAT_VERSION, IDENTITY, Identity, LOG, SNAPSHOTS};
use crate::objects::{Manifest, Position, Segment};
use crate::prefetch;
use crate::store::{Location, Store};

#[derive(Clone)]
pub struct Archive {
    location: Location,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) envelope: Envelope,
    cluster: ClusterId,
}

/// The store works, but an object is not what it must be.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path} {defect}")]
pub struct BadObject {
    path: String,
    defect: Defect,
}

/// What an archive holds at one moment.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Oldest first.
    pub snapshots: Vec<Manifest>,
    pub bad_manifests: Vec<BadObject>,
    /// The number of the last segment, or 0.
    pub last_segment: u64,
}

/// A span of time to any moment of which the archive can restore.
#[derive(Clone, Debug)]
pub struct Period {
    pub first_snapshot: Manifest,
    pub snapshot_count: usize,
    pub end: Position,
}

impl Archive {
    pub fn open(location: &Location, key: Option<Key>) -> Result<Archive> {
        let store = location.open()?;
        let identity = store.get(IDENTITY)?.with_context(|| {
            format!("{location} is no archive, because it has no {IDENTITY}; check its name")
        })?;
        Archive::from_identity(location, store, key, &identity)
    }

    /// Opens an archive for the archiver. Creates it for the cluster that `find_cluster` returns if
    /// it does not exist.
    pub(crate) fn open_or_create(
        location: &Location,
        key: Option<Key>,
        find_cluster: impl FnOnce() -> Result<ClusterId>,
    ) -> Result<Archive> {
        let store = location.open()?;
        if store.get(IDENTITY)?.is_none() {
            ensure!(
                store.list(LOG, "")?.is_empty() && store.list(SNAPSHOTS, "")?.is_empty(),
                "{location} has objects, but no {IDENTITY}; put it back, or name another archive"
            );
            store.create(IDENTITY, &new_identity(find_cluster()?, key.as_ref()))?;
        }

        let identity = store.get(IDENTITY)?.context("the store has lost a new object")?;
        let archive = Archive::from_identity(location, store, key, &identity)?;
        ensure!(
            !archive.store.create(IDENTITY, &identity)?,
            "{location} ignores conditional writes (If-None-Match), so it cannot keep two \
             archivers apart; use another store, or a newer release of it"
        );
        Ok(archive)
    }

    fn from_identity(
        location: &Location,
        store: Arc<dyn Store>,
        key: Option<Key>,
        json: &[u8],
    ) -> Result<Archive> {
        let damage_error = || format!("{location}/{IDENTITY} is damaged; put back a copy of it");
        let identity: Identity = serde_json::from_slice(json).ok().with_context(damage_error)?;
        ensure!(
            identity.format == FORMAT_VERSION,
            "{location} has format {}, which this build does not know; use a newer release",
            identity.format
        );

        let parse_id = |text| u128::from_str_radix(text, 16).ok().with_context(damage_error);
        let archive_id = parse_id(&identity.id)?;
        let cluster = ClusterId(parse_id(&identity.cluster)?);

        match (&identity.key_fingerprint, &key) {
            (Some(_), None) => bail!("{location} is encrypted; name its key with --key-file"),
            (None, Some(_)) => bail!("{location} is not encrypted; check it, or omit --key-file"),
            (Some(fingerprint), Some(key)) if *fingerprint != key.fingerprint(archive_id) => {
                bail!("{location} is encrypted with another key; check --key-file")
            }
            _ => {}
        }

        let envelope = Envelope { archive_id, key };
        Ok(Archive { location: location.clone(), store, envelope, cluster })
    }

    /// Fails if the archive was removed or replaced since it was opened. A failure of the store
    /// proves nothing.
    pub(crate) fn check_is_present(&self) -> Result<()> {
        let Ok(json) = self.store.get(IDENTITY) else { return Ok(()) };
        let identity = json.and_then(|json| serde_json::from_slice::<Identity>(&json).ok());
        ensure!(
            identity.is_some_and(|identity| identity.id == format_id(self.envelope.archive_id)),
            "{}/{IDENTITY} was removed or replaced; check the store, or name a new archive",
            self.location
        );
        Ok(())
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub(crate) fn bad_object(&self, name: &str, defect: Defect) -> BadObject {
        BadObject { path: format!("{}/{name}", self.location), defect }
    }

    /// Returns the verified content of an object.
    pub(crate) fn read(&self, name: &str) -> Result<Vec<u8>> {
        let object = self.store.get(name)?.ok_or(Defect::Missing);
        let content = object.and_then(|mut object| self.envelope.open(name, &mut object));
        Ok(content.map_err(|defect| self.bad_object(name, defect))?)
    }

    pub(crate) fn segment(&self, number: u64) -> Result<Segment> {
        let name = objects::segment_name(number);
        Ok(Segment::decode(self.read(&name)?).ok_or(self.bad_object(&name, Defect::Damaged))?)
    }

    fn manifest(&self, id: &str) -> Result<Manifest> {
        let name = objects::manifest_name(id);
        let manifest = serde_json::from_slice(&self.read(&name)?);
        Ok(manifest.map_err(|_| self.bad_object(&name, Defect::Damaged))?)
    }

    /// Stores a sealed object. Returns false if another one has its name. The call may be repeated
    /// after an error.
    pub(crate) fn create(&self, name: &str, object: &[u8]) -> Result<bool> {
        // An earlier attempt may have succeeded although it has reported an error.
        Ok(self.store.create(name, object)? || self.store.get(name)?.as_deref() == Some(object))
    }

    /// The ids of all snapshots, oldest first.
    pub(crate) fn snapshot_ids(&self) -> Result<Vec<String>> {
        let mut ids = self.store.list(SNAPSHOTS, "")?;
        ids.retain(|id| objects::split_number(id).is_some() && !id.contains('.'));
        Ok(ids)
    }

    /// Like `catalog`, but does not look for the last segment.
    pub(crate) fn read_manifests(&self, ids: &[String]) -> Result<Catalog> {
        let tasks = ids.iter().cloned().map(|id| {
            let archive = self.clone();
            move || archive.manifest(&id)
        });

        let mut catalog = Catalog::default();
        for result in prefetch::in_order(tasks) {
            match result.map_err(anyhow::Error::downcast::<BadObject>) {
                Ok(manifest) => catalog.snapshots.push(manifest),
                // The retention has removed it since the listing.
                Err(Ok(BadObject { defect: Defect::Missing, .. })) => {}
                Err(Ok(bad_object)) => catalog.bad_manifests.push(bad_object),
                Err(Err(error)) => return Err(error),
            }
        }
        Ok(catalog)
    }

    pub fn catalog(&self) -> Result<Catalog> {
        let catalog = self.read_manifests(&self.snapshot_ids()?)?;
        let known_segment = catalog.snapshots.last().map_or(0, |snapshot| snapshot.segment);

        let names = self.store.list(LOG, &objects::format_number(known_segment))?;
        let last_segment = names.iter().rev().find_map(|name| match objects::split_number(name) {
            Some((number, "")) => Some(number),
            _ => None,
        });
        Ok(Catalog { last_segment: last_segment.unwrap_or(known_segment), ..catalog })
    }

    /// The end of the log, or `None` if the archive has no segment.
    pub fn end(&self, catalog: &Catalog) -> Result<Option<Position>> {
        (catalog.last_segment > 0).then(|| Ok(self.segment(catalog.last_segment)?.end)).transpose()
    }

    /// Lists the periods, oldest first. It reads only a few objects, so it proves nothing.
    pub fn periods(&self, catalog: &Catalog) -> Result<Vec<Period>> {
        let runs = catalog.snapshots.chunk_by(|first, second| first.run == second.run);
        runs.map(|snapshots| {
            Ok(Period {
                first_snapshot: snapshots[0].clone(),
                snapshot_count: snapshots.len(),
                end: self.end_of_run(&snapshots[snapshots.len() - 1], catalog.last_segment)?,
            })
        })
        .collect()
    }

    /// Finds the last segment of a snapshot's run by bisection.
    fn end_of_run(&self, snapshot: &Manifest, last_segment: u64) -> Result<Position> {
        let (mut low, mut high) = (snapshot.segment, last_segment);
        while low < high {
            let middle = (low + high).div_ceil(2);
            match self.segment(middle)?.end.run == snapshot.run {
                true => low = middle,
                false => high = middle - 1,
            }
        }
        Ok(self.segment(low)?.end)
    }
}

fn format_id(id: u128) -> String {
    format!("{id:032x}")
}

fn new_identity(cluster: ClusterId, key: Option<&Key>) -> Vec<u8> {
    let id = u128::from_le_bytes(quorate_runtime::random_bytes());
    objects::to_json(&Identity {
        format: FORMAT_VERSION,
        id: format_id(id),
        cluster: format_id(cluster.0),
        key_fingerprint: key.map(|key| key.fingerprint(id)),
    })
}
