//! The parts that all fuzz targets share.

pub use quorate_harness::fuzz::Target;

/// Appends a generated request to a quarter of the inputs, and leaves the others to libFuzzer. Returns the new size.
pub fn mutate(target: Target, data: &mut [u8], size: usize, size_max: usize, seed: u32) -> usize {
    if seed.is_multiple_of(4) {
        let record = target.random_record(seed.into());
        if let Some(room) = data[..size_max].get_mut(size..size + record.len()) {
            room.copy_from_slice(&record);
            return size + record.len();
        }
    }
    libfuzzer_sys::fuzzer_mutate(data, size, size_max)
}

#[macro_export]
macro_rules! target {
    ($target:ident) => {
        libfuzzer_sys::fuzz_target!(|input: &[u8]| $crate::Target::$target.run(input));
        libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
            $crate::mutate($crate::Target::$target, data, size, size_max, seed)
        });
    };
}
