//! The frame with the cluster's level and the releases of its members. Every version of the
//! protocol must read it, because it says which version is written.

use crate::frame::framed;
use crate::parts::read_name;
use crate::read::{DecodeResult, FieldReader};
use crate::write;
use tombolo_core::Incarnation;

pub(crate) const RELEASES: u8 = 29;

/// Shortest encoding of a process with its release: the name is empty.
const MIN_RELEASE_BYTES: usize = 13;

/// The release of Tombolo that a process runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// Name of the release, such as `0.4.0`.
    pub name: String,
    /// Lowest version of the protocol that the release speaks.
    pub lowest: u16,
    /// Highest version of the protocol that the release speaks.
    pub highest: u16,
}

/// A node's knowledge of the versions in its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Releases {
    /// Version of the protocol that the sender writes.
    pub protocol: u16,
    /// Releases of the sender and of other members.
    pub processes: Vec<(Incarnation, Release)>,
}

/// Appends a frame with the level and the releases.
pub fn encode_releases(out: &mut Vec<u8>, releases: &Releases) {
    framed(out, RELEASES, |out| {
        write::u16(out, releases.protocol);
        write::list(out, &releases.processes, |out, (process, release)| {
            write::u64(out, process.0);
            write::string(out, &release.name);
            write::u16(out, release.lowest);
            write::u16(out, release.highest);
        });
    });
}

pub(crate) fn read_releases(reader: &mut FieldReader<'_>) -> DecodeResult<Releases> {
    let protocol = reader.name_frame("releases").u16("level")?;
    let processes = reader.list("processes", MIN_RELEASE_BYTES, |reader| {
        let process = Incarnation(reader.u64("process")?);
        let name = read_name(reader, "release")?;
        let lowest = reader.u16("lowest")?;
        Ok((process, Release { name, lowest, highest: reader.u16("highest")? }))
    })?;
    Ok(Releases { protocol, processes })
}
