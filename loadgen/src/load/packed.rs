//! The histograms of one second, serialized to save memory because a long run has thousands of
//! seconds.

use crate::load::record::{Stats, pack};

#[derive(Clone, Debug, Default)]
pub struct PackedHistograms {
    pub read_latency: Vec<u8>,
    pub read_service_time: Vec<u8>,
    pub write_latency: Vec<u8>,
    pub write_service_time: Vec<u8>,
}

impl PackedHistograms {
    pub fn from_stats(stats: &Stats) -> PackedHistograms {
        PackedHistograms {
            read_latency: pack(&stats.read.latency),
            read_service_time: pack(&stats.read.service_time),
            write_latency: pack(&stats.write.latency),
            write_service_time: pack(&stats.write.service_time),
        }
    }
}
