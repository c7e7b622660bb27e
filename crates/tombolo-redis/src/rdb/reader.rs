//! Reads an RDB file, from a disk or from the replication stream of a Redis primary.
//!
//! Open a [`Reader`], and call [`Reader::next_entry`] until it returns `None`. After an
//! [`Entry::Key`], call [`Reader::items`] to get the key's value. Data that Tombolo cannot store,
//! such as the value of a module, is skipped and reported as [`Entry::Unsupported`].

use std::fmt;
use std::io::{self, BufRead, Read};

use super::decode::{Input, ReadError, read_value, skip_module, skip_tagged, skip_value, type_of};
use super::format::{CHECKSUM, Item, ItemVisitor, RunningChecksum, Type, opcode, version};
use crate::protocol::parse_i64;

/// Length of the longest string, as Redis limits it by default.
const MAX_STRING_LEN: u64 = 512 << 20;

/// A part of a file. All times are in milliseconds since the Unix epoch, and may have passed.
#[derive(Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names of the fields say what they are")]
pub enum Entry {
    /// An auxiliary field with information about the file, such as `redis-ver` or `repl-offset`.
    Aux { name: Vec<u8>, value: Vec<u8> },
    /// The source of a library of functions.
    Library(Vec<u8>),
    /// A key, whose value [`Reader::items`] reads.
    Key(Key),
    /// The expiry that KeyDB's EXPIREMEMBER has given to a member of the latest key.
    MemberExpiry { database: u64, key: Vec<u8>, member: Vec<u8>, expires: u64 },
    /// Something that was skipped.
    Unsupported(Unsupported),
}

/// A key of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The number of its database.
    pub database: u64,
    /// The key itself.
    pub name: Vec<u8>,
    /// The expiry, in milliseconds since the Unix epoch. It may have passed.
    pub expires: Option<u64>,
    /// The type of its value.
    pub of: Type,
}

/// Data in a file that Tombolo cannot store, and that the reader has skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The database of the key.
    pub database: u64,
    /// The key that the data belongs to, if any. If the reader has also returned an [`Entry::Key`]
    /// for this key, then the key's value is complete, and only additional data was skipped, such
    /// as a module's metadata.
    pub key: Option<Vec<u8>>,
    /// A description, such as `a value of the module type ReJSON-RL`.
    pub what: String,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = &self.key {
            let shown = key[..key.len().min(200)].escape_ascii();
            write!(f, "database {}, key \"{shown}\": ", self.database)?;
        }
        f.write_str(&self.what)
    }
}

/// Reads one file, from its beginning to its checksum and no further.
///
/// The reader keeps one string of the file in memory at a time, and the pending entries of one
/// consumer group. Damage may show only in the checksum at the end. So read a file twice if no part
/// of a damaged file may be used.
pub struct Reader<'r> {
    input: Input<'static, FileSource<'r>>,
    database: u64,
    /// The expiry of the next key.
    expires: Option<u64>,
    /// True if a module has attached something to the next key.
    has_metadata: bool,
    latest_key: Vec<u8>,
    /// The type byte of the latest key's value, while that value has not been read yet.
    unread: Option<u8>,
    /// The parts of the latest key that were skipped, until they are reported.
    left_out: Vec<&'static str>,
    /// KeyDB stores a member's expiry as two auxiliary fields: the member, and then the time. This
    /// is the member, until its time has been read.
    member: Option<Vec<u8>>,
    has_checksum: bool,
    has_ended: bool,
}

impl<'r> Reader<'r> {
    /// Reads the file's header. Any version is accepted, because an unknown encoding is rejected
    /// when it occurs.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotRdb`] or [`ReadError::Io`].
    pub fn open(file: impl BufRead + 'r) -> Result<Reader<'r>, ReadError> {
        let source = FileSource::new(Box::new(file));
        let mut input =
            Input { source, version: 0, position: 0, max_string_len: MAX_STRING_LEN, meter: None };
        let header: [u8; 9] = match input.array() {
            Err(ReadError::Truncated { .. }) => return Err(ReadError::NotRdb),
            read => read?,
        };
        let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        input.version = version.filter(|version| *version > 0).ok_or(ReadError::NotRdb)?;
        Ok(Reader {
            input,
            database: 0,
            expires: None,
            has_metadata: false,
            latest_key: Vec::new(),
            unread: None,
            left_out: Vec::new(),
            member: None,
            has_checksum: false,
            has_ended: false,
        })
    }

    /// The version of the format.
    pub fn version(&self) -> u16 {
        self.input.version
    }

    /// The number of bytes that were read.
    pub fn position(&self) -> u64 {
        self.input.position
    }

    /// Returns true if the file has ended with a checksum. Servers can be told to write none.
    pub fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// Calls `visit` with each item of the key that [`Reader::next_entry`] has just returned. Old
    /// files may have collections without items.
    ///
    /// # Errors
    ///
    /// A [`ReadError`], or the first error of `visit`. The file cannot be read further.
    pub fn items<E: From<ReadError>>(
        &mut self,
        mut visit: impl FnMut(Item<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut failed = None;
        let read = self.read_items(&mut |item| {
            visit(item).map_err(|error| {
                failed = Some(error);
                None
            })
        });
        read.map_err(|error| error.map(E::from).or(failed).expect("`see` has failed"))
    }

    /// Implements [`Reader::items`] without a type parameter, so that the decoder is compiled only
    /// in this crate. `Err(None)` means that `visit` has failed.
    #[inline(never)]
    fn read_items(
        &mut self,
        visit: ItemVisitor<'_, Option<ReadError>>,
    ) -> Result<(), Option<ReadError>> {
        self.unread.take().map_or(Ok(()), |form| read_value(form, &mut self.input, visit))
    }

    /// Returns the next entry, or `None` after the end of the file and its checksum were verified.
    /// If the caller has not read the items of the previous key, they are checked and skipped.
    ///
    /// # Errors
    ///
    /// [`ReadError`]. The file cannot be read further.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, ReadError> {
        self.items(|_| Ok::<(), ReadError>(()))?;
        if let Some(what) = self.left_out.pop() {
            return Ok(Some(self.unsupported(Some(self.latest_key.clone()), what.to_owned())));
        }
        while !self.has_ended {
            if let Some(entry) = self.step()? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Reads one opcode or key. Returns `None` for an opcode that yields no entry, such as the
    /// expiry of the next key.
    fn step(&mut self) -> Result<Option<Entry>, ReadError> {
        let input = &mut self.input;
        match input.byte()? {
            opcode::END => self.end()?,
            opcode::DATABASE => self.database = input.length()?,
            opcode::EXPIRY => self.expires = input.time()?,
            opcode::EXPIRY_IN_SECONDS => {
                self.expires = Some(1_000 * u64::from(u32::from_le_bytes(input.array()?)));
            }
            opcode::FREQUENCY => _ = input.byte()?,
            opcode::IDLE_TIME | opcode::FLASH_USE => input.skip_lengths(1)?,
            opcode::DATABASE_SIZE => input.skip_lengths(2)?,
            opcode::SLOT_SIZE => input.skip_lengths(3)?,
            opcode::AUX => return self.aux(),
            opcode::LIBRARY => return Ok(Some(Entry::Library(input.string()?))),
            opcode::EARLY_FUNCTION => {
                return Err(input.unreadable("a function from before Redis 7.0".to_owned()));
            }
            opcode::MODULE_DATA => {
                let what = format!("data of the module type {}", skip_module(input)?);
                return Ok(Some(self.unsupported(None, what)));
            }
            opcode::KEY_METADATA if input.version >= version::VALKEY_9 => {
                // The name of the migration, and its ranges of slots.
                input.string()?;
                input.many(|input| input.skip_lengths(2))?;
                let what = "an unfinished slot migration, whose keys may be incomplete";
                return Ok(Some(self.unsupported(None, what.to_owned())));
            }
            opcode::KEY_METADATA => {
                input.many(|input| input.array::<4>().and_then(|_| skip_tagged(input)))?;
                self.has_metadata = true;
            }
            form => return self.key(form).map(Some),
        }
        Ok(None)
    }

    fn key(&mut self, form: u8) -> Result<Entry, ReadError> {
        let name = self.input.string()?;
        let expires = self.expires.take();
        let has_metadata = std::mem::take(&mut self.has_metadata);
        self.latest_key.clone_from(&name);
        let Some(of) = type_of(form, self.input.version) else {
            let what = skip_value(form, &mut self.input)?;
            return Ok(self.unsupported(Some(name), what));
        };
        self.unread = Some(form);
        self.left_out.extend(has_metadata.then_some("metadata of a module"));
        Ok(Entry::Key(Key { database: self.database, name, expires, of }))
    }

    fn aux(&mut self) -> Result<Option<Entry>, ReadError> {
        let name = self.input.string()?;
        let value = self.input.string()?;
        Ok(match &name[..] {
            // KeyDB's active replicas note the time of each key's latest write.
            b"mvcc-tstamp" => None,
            b"keydb-subexpire-key" => {
                self.member = Some(value);
                None
            }
            b"keydb-subexpire-when" => {
                let (member, at) = self.input.valid(self.member.take().zip(parse_i64(&value)))?;
                let key = self.latest_key.clone();
                let expires = u64::try_from(at).unwrap_or(0);
                Some(Entry::MemberExpiry { database: self.database, key, member, expires })
            }
            _ => Some(Entry::Aux { name, value }),
        })
    }

    fn end(&mut self) -> Result<(), ReadError> {
        if self.input.version >= version::CHECKSUM {
            let computed = self.input.source.consume_read_bytes();
            let stored = u64::from_le_bytes(self.input.array()?);
            // A server with `rdbchecksum no` writes 0.
            self.has_checksum = stored != 0;
            if self.has_checksum && computed != stored {
                return Err(ReadError::Checksum);
            }
        }
        self.input.source.consume_read_bytes();
        self.has_ended = true;
        Ok(())
    }

    fn unsupported(&self, key: Option<Vec<u8>>, what: String) -> Entry {
        Entry::Unsupported(Unsupported { database: self.database, key, what })
    }
}

// ---- The bytes of a file, with their checksum ---------------------------------------------------

/// Largest number of bytes that are copied from the input at once.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// An input that computes the checksum of the bytes that were read.
///
/// The decoder reads a few bytes at a time, and updating the checksum for each read would take
/// longer than the decoding. So this takes the input in chunks, and adds a chunk to the checksum
/// once the decoder has read all of it. The input is a trait object, so that the decoder is
/// compiled in this crate and with its optimisations, and not in each crate that opens a file.
///
/// Invariant: only bytes that the decoder has read are consumed from `input`. The bytes after a
/// file stay there, such as the writes that a primary sends after its snapshot.
pub(super) struct FileSource<'r> {
    input: Box<dyn BufRead + 'r>,
    /// A copy of the next bytes of `input`. They are neither consumed nor in `checksum` yet.
    chunk: Vec<u8>,
    /// Number of the bytes in `chunk` that were read.
    read: usize,
    checksum: RunningChecksum,
}

impl<'r> FileSource<'r> {
    pub(super) fn new(input: Box<dyn BufRead + 'r>) -> FileSource<'r> {
        FileSource { input, chunk: Vec::new(), read: 0, checksum: CHECKSUM.digest() }
    }

    /// Consumes the bytes that were read from the input, and returns the checksum of all so far.
    pub(super) fn consume_read_bytes(&mut self) -> u64 {
        self.checksum.update(&self.chunk[..self.read]);
        self.input.consume(self.read);
        self.chunk.clear();
        self.read = 0;
        self.checksum.clone().finalize()
    }

    #[inline(never)]
    fn read_across_chunks(&mut self, mut bytes: &mut [u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.read(bytes) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => bytes = &mut bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Read for FileSource<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.read == self.chunk.len() {
            self.consume_read_bytes();
            let more = self.input.fill_buf()?;
            self.chunk.extend_from_slice(&more[..more.len().min(MAX_CHUNK_BYTES)]);
        }
        let count = (&self.chunk[self.read..]).read(bytes)?;
        self.read += count;
        Ok(count)
    }

    #[inline(always)]
    fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        let Some(next) = self.chunk.get(self.read..self.read + bytes.len()) else {
            return self.read_across_chunks(bytes);
        };
        bytes.copy_from_slice(next);
        self.read += bytes.len();
        Ok(())
    }
}
