//! The histograms of one second, serialized to save memory because a long run has thousands of seconds.

use crate::load::record::{Stats, pack};

#[derive(Clone, Debug, Default)]
pub struct PackedHistograms {
    pub read: Vec<u8>,
    pub read_service: Vec<u8>,
    pub write: Vec<u8>,
    pub write_service: Vec<u8>,
}

impl PackedHistograms {
    pub fn from_stats(stats: &Stats) -> PackedHistograms {
        PackedHistograms {
            read: pack(&stats.read.latency),
            read_service: pack(&stats.read.service_time),
            write: pack(&stats.write.latency),
            write_service: pack(&stats.write.service_time),
        }
    }
}
