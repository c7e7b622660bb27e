//! Data files of Redis, and the dumps that RESTORE takes.
#![no_main]

use crc::{CRC_64_REDIS, Crc};
use libfuzzer_sys::fuzz_target;
use tombolo_redis::rdb::{self, Reader};

fuzz_target!(|input: &[u8]| {
    if let Ok(mut file) = Reader::open(input) {
        while let Ok(Some(_)) = file.next_entry() {}
    }
    // Without the right checksum no dump would reach the decoder.
    let checksum = Crc::<u64>::new(&CRC_64_REDIS).checksum(input);
    let dump = [input, &checksum.to_le_bytes()].concat();
    let _ = rdb::decode(&dump, None, |_| Ok(()));
    let _ = rdb::decode_libraries(&dump, None);
});
