//! The kinds of operations that a run sends.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::plan::args::LoadArgs;
use crate::types::{DnsRecordType, Protocol, ReadMode, WriteKind};

/// The protocol for which this value was made supports all of its operations.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Operations {
    #[serde(rename = "reads")]
    read_percent: f64,
    read_mode: ReadMode,
    #[serde(rename = "record")]
    dns_record_type: DnsRecordType,
    #[serde(rename = "writes")]
    write_kind: WriteKind,
    #[serde(rename = "batch")]
    batch_size: usize,
}

impl Operations {
    pub(super) fn new(
        args: &LoadArgs,
        write_kind: WriteKind,
        protocol: Protocol,
    ) -> Result<Operations> {
        let &LoadArgs { reads: read_percent, batch: batch_size, record: dns_record_type, .. } =
            args;
        let read_mode = args.read_mode.unwrap_or(protocol.default_read_mode());
        let has_reads = read_percent > 0.0;

        if !protocol.has_reads() && (has_reads || write_kind != WriteKind::Update) {
            bail!("--target {} supports only plain writes", protocol.name());
        }
        if !(0.0..=100.0).contains(&read_percent) {
            bail!("--reads {read_percent} is a percentage: 0 to 100");
        }
        if batch_size != 1 && (protocol != Protocol::Native || has_reads || batch_size == 0) {
            bail!("--batch supports only native writes: pass --target native --reads 0");
        }
        if write_kind == WriteKind::CompareAndSwap
            && !matches!(protocol, Protocol::Etcd | Protocol::Native)
        {
            bail!("this workload compares and writes in one request: --target etcd or native");
        }
        if read_mode == ReadMode::Leased && protocol != Protocol::Consul {
            bail!("--read-mode leased is only for Consul; use local or linearizable");
        }

        Ok(Operations { read_percent, read_mode, dns_record_type, write_kind, batch_size })
    }

    pub fn read_percent(&self) -> f64 {
        self.read_percent
    }

    pub fn read_mode(&self) -> ReadMode {
        self.read_mode
    }

    pub fn dns_record_type(&self) -> DnsRecordType {
        self.dns_record_type
    }

    pub fn has_writes(&self) -> bool {
        self.read_percent < 100.0
    }

    pub fn write_kind(&self) -> WriteKind {
        self.write_kind
    }

    /// The number of writes per request.
    pub fn batch_size(&self) -> usize {
        self.batch_size
    }

    /// Whether every operation creates a new key, so that no keys have to be created before the
    /// run.
    pub fn is_insert_only(&self) -> bool {
        self.write_kind == WriteKind::Insert && self.read_percent == 0.0
    }

    pub(super) fn read_locally(&mut self) {
        self.read_mode = ReadMode::Local;
    }

    pub(super) fn remove_reads(&mut self) {
        self.read_percent = 0.0;
    }
}
