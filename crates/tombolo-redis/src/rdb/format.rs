//! The constants of the RDB format: versions, *forms* (the byte that gives a value's type and
//! encoding), and opcodes (the byte that begins anything else in a file).

use crc::{CRC_64_REDIS, Crc, Digest, Table};

pub(super) static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The checksum of the bytes so far.
pub(super) type RunningChecksum = Digest<'static, u64, Table<16>>;

/// Versions of the format.
pub(super) mod version {
    /// The first version whose files end with a checksum.
    pub(crate) const CHECKSUM: u16 = 5;
    pub(crate) const REDIS_5: u16 = 9;
    pub(crate) const REDIS_7_0: u16 = 10;
    /// The last version that both Redis and Valkey read.
    pub(crate) const REDIS_7_2: u16 = 11;
    pub(crate) const REDIS_7_4: u16 = 12;
    pub(crate) const REDIS_8_6: u16 = 13;
    /// From this version on, the forms above 21 and the opcodes below 244 are Valkey's own.
    pub(crate) const VALKEY_9: u16 = 80;
}

/// The forms: the values of the byte that gives a value's type and encoding.
pub(super) mod form {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    /// A sorted set whose scores are stored as text.
    pub(crate) const SORTED_SET_OF_TEXT: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const SORTED_SET: u8 = 5;
    /// A module's value from before Redis 4. Only the module can find its end.
    pub(crate) const MODULE_WITHOUT_END: u8 = 6;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const SORTED_SET_LISTPACK: u8 = 17;
    pub(crate) const LIST_OF_LISTPACKS: u8 = 18;
    /// A stream with the numbers of added and of read entries. Each later encoding of streams only
    /// adds fields to the previous one.
    pub(crate) const STREAM_WITH_COUNTS: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_WITH_ACTIVITY: u8 = 21;
    /// A hash whose fields expire. Valkey 9 and the release candidates of Redis 7.4 use this number
    /// for different layouts.
    pub(crate) const HASH_WITH_PLAIN_EXPIRY: u8 = 22;
    pub(crate) const HASH_LISTPACK_WITH_PLAIN_EXPIRY: u8 = 23;
    pub(crate) const HASH_WITH_EXPIRY: u8 = 24;
    pub(crate) const HASH_LISTPACK_WITH_EXPIRY: u8 = 25;
    pub(crate) const STREAM_WITH_PRODUCERS: u8 = 26;
    pub(crate) const STREAM_WITH_RELEASED: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
    pub(crate) const CRON_JOB_OF_KEYDB: u8 = 64;
}

/// The bytes that begin anything other than a key in a file.
pub(super) mod opcode {
    /// The time of a key's last use, which Redis Enterprise stores for keys that it may move to
    /// flash memory.
    pub(crate) const FLASH_USE: u8 = 107;
    /// Metadata that modules have attached to the next key. In Valkey: a migration of slots.
    pub(crate) const KEY_METADATA: u8 = 243;
    pub(crate) const SLOT_SIZE: u8 = 244;
    /// A library of functions.
    pub(crate) const LIBRARY: u8 = 245;
    /// A function in the format of the release candidates of Redis 7.0.
    pub(crate) const EARLY_FUNCTION: u8 = 246;
    pub(crate) const MODULE_DATA: u8 = 247;
    pub(crate) const IDLE_TIME: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const AUX: u8 = 250;
    pub(crate) const DATABASE_SIZE: u8 = 251;
    pub(crate) const EXPIRY: u8 = 252;
    pub(crate) const EXPIRY_IN_SECONDS: u8 = 253;
    pub(crate) const DATABASE: u8 = 254;
    pub(crate) const END: u8 = 255;
}

/// The byte after the last element of a packed collection.
pub(super) const PACKED_END: u8 = 0xff;
