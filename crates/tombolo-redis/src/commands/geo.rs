//! The geospatial commands. As in Redis, they work on sorted sets whose scores encode positions.
//!
//! The map is divided into 2^26 by 2^26 cells. A member's score interleaves the bits of its cell's
//! row and column, which is a geohash of 52 bits. So all positions within an aligned square of the
//! map have consecutive scores.
//!
//! A search such as `GEOSEARCH … BYRADIUS 5 km` covers its area with at most nine such squares. It
//! reads one range of scores for each square, and keeps the members that really are inside the
//! area.
//!
//! Clients see even the last digits of scores and distances, so the formulas follow those of Redis.

use std::collections::BTreeSet;
use std::f64::consts::FRAC_PI_2;

use tombolo_data::CollectionType::SortedSet;
use tombolo_data::{Element, Elements, Transaction};

use super::sorted_set::{store_sorted_set, zadd};
use crate::protocol::{
    Args, Command, Failure, ReplyBuffer, parse_float, parse_i64, trim_fraction_zeros,
};
use crate::spec::Run::Data;
use crate::spec::{Access, BOTH, CommandResult, ONE, READ, Spec, StoreOptions, WRITE, command};

/// The options of GEORADIUS that name a key for the result.
const STORES: &[&str] = &["store", "storedist"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("geoadd", -5, WRITE, ONE,
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
        "Adds members at positions.", Data(geoadd)),
    command("geopos", -2, READ, ONE, "key [member [member ...]]",
        "Returns the positions of members.", Data(geopos)),
    command("geohash", -2, READ, ONE, "key [member [member ...]]",
        "Returns the positions of members as geohashes.", Data(geohash)),
    command("geodist", -4, READ, ONE, "key member1 member2 [M|KM|FT|MI]",
        "Returns the distance between two members.", Data(geodist)),
    command("geosearch", -7, READ, ONE,
        "key FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius unit|BYBOX width \
         height unit [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        "Returns the members within an area.", Data(geosearch)),
    command("geosearchstore", -8, WRITE, BOTH,
        "destination source FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius \
         unit|BYBOX width height unit [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
        "Stores the members within an area.", Data(geosearchstore))
        .needs(Access::WRITE, Access::READ),
    command("georadius", -6, WRITE, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC] [STORE key|STOREDIST key]",
        "Returns the members around a position.", Data(georadius))
        .stores(StoreOptions { from: 6, options: STORES }),
    command("georadius_ro", -6, READ, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC]",
        "Returns the members around a position.", Data(georadius_ro)),
    command("georadiusbymember", -5, WRITE, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC] [STORE key|STOREDIST key]",
        "Returns the members within a radius of another member.", Data(georadiusbymember))
        .stores(StoreOptions { from: 5, options: STORES }),
    command("georadiusbymember_ro", -5, READ, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC]",
        "Returns the members within a radius of another member.", Data(georadiusbymember_ro)),
];

// ---- Positions: GEOADD, GEOPOS, GEOHASH and GEODIST ---------------------------------------------

/// Number of bits of each coordinate.
const COORDINATE_BITS: u32 = 26;
/// The greatest latitude of the Mercator projection, as in Redis.
const MAX_LATITUDE: f64 = 85.051_128_78;
const MAX_LONGITUDE: f64 = 180.0;
/// Radius of the earth in metres, as in Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// A position in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Position {
    longitude: f64,
    latitude: f64,
}

impl Position {
    fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Position, Failure> {
        let number = |text| parse_float(text).ok_or(Failure::NotFloat);
        let position = Position { longitude: number(longitude)?, latitude: number(latitude)? };
        let Position { longitude, latitude } = position;
        if longitude.abs() > MAX_LONGITUDE || latitude.abs() > MAX_LATITUDE {
            let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
            return Err(Failure::Other(text));
        }
        Ok(position)
    }

    /// The score of a member at this position.
    fn to_score(self) -> f64 {
        let cell = |value: f64, max: f64| {
            let share = (value + max) / (2.0 * max);
            // The greatest coordinate lies on the edge, and belongs to the last cell.
            ((share * f64::from(1 << COORDINATE_BITS)) as u64).min((1 << COORDINATE_BITS) - 1)
        };
        let latitude = cell(self.latitude, MAX_LATITUDE);
        let longitude = cell(self.longitude, MAX_LONGITUDE);
        (spread(latitude) | spread(longitude) << 1) as f64
    }

    /// The middle of the cell that a score stands for.
    fn of_score(score: f64) -> Position {
        let middle = |cell: u64, max: f64| {
            let size = 2.0 * max / f64::from(1 << COORDINATE_BITS);
            let low = -max + cell as f64 * size;
            // Use Redis's exact formula, because clients see even the last digits of the result.
            (low + (low + size)) / 2.0
        };
        let bits = score as u64;
        Position {
            longitude: middle(gather(bits >> 1), MAX_LONGITUDE).clamp(-180.0, 180.0),
            latitude: middle(gather(bits), MAX_LATITUDE).clamp(-MAX_LATITUDE, MAX_LATITUDE),
        }
    }

    /// Distance to another position in metres, by the haversine formula.
    fn distance(self, other: Position) -> f64 {
        let latitudes = [self.latitude, other.latitude].map(f64::to_radians);
        // Convert to radians before subtracting, as Redis does, so that the last digits match.
        let longitudes = [self.longitude, other.longitude].map(f64::to_radians);
        let u = ((latitudes[1] - latitudes[0]) / 2.0).sin();
        let v = ((longitudes[1] - longitudes[0]) / 2.0).sin();
        let a = u * u + latitudes[0].cos() * latitudes[1].cos() * v * v;
        // Rounding can push the root above 1, for which `asin` would return NaN.
        2.0 * EARTH_RADIUS * a.sqrt().min(1.0).asin()
    }

    /// Returns at most nine squares that cover all positions within `across` metres east or west,
    /// and `along` metres north or south. Each square is a range of scores that excludes its end.
    fn squares_around(self, across: f64, along: f64) -> BTreeSet<(u64, u64)> {
        const CELLS: i64 = 1 << COORDINATE_BITS;
        let latitudes = (along / EARTH_RADIUS).to_degrees().min(180.0);
        // A degree of longitude is shortest at the latitude that is nearest to a pole.
        let nearest = (self.latitude.abs() + latitudes).min(MAX_LATITUDE).to_radians();
        let sine = (across / EARTH_RADIUS / 2.0).min(FRAC_PI_2).sin() / nearest.cos();
        let longitudes = 2.0 * sine.min(1.0).asin().to_degrees();
        // One more cell on each side makes up for rounding.
        let cells = |middle: f64, extent: f64, max: f64| {
            let cell = |degrees: f64| ((degrees + max) / (2.0 * max) * CELLS as f64) as i64;
            [cell(middle - extent) - 2, cell(middle + extent) + 1]
        };
        let [south, north] =
            cells(self.latitude, latitudes, MAX_LATITUDE).map(|cell| cell.clamp(0, CELLS - 1));
        let [west, east] = cells(self.longitude, longitudes, MAX_LONGITUDE);
        let span = (north - south).max(east - west).unsigned_abs();
        let shift = span.div_ceil(2).next_power_of_two().ilog2().min(COORDINATE_BITS);
        let mut squares = BTreeSet::new();
        for row in south >> shift..=north >> shift {
            for column in west >> shift..=east >> shift {
                // Longitudes continue on the other side of the date line.
                let column = column.rem_euclid(CELLS >> shift);
                let square = spread(row as u64) | spread(column as u64) << 1;
                squares.insert((square << (2 * shift), (square + 1) << (2 * shift)));
            }
        }
        squares
    }

    /// Returns the standard geohash of eleven characters.
    fn geohash(self) -> String {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let cell = |value: f64, max: f64| {
            let share = (value + max) / (2.0 * max);
            (share * f64::from(1 << COORDINATE_BITS)) as u64
        };
        // Standard geohashes use the full latitude range of ±90 degrees, unlike the scores.
        let bits = spread(cell(self.latitude, 90.0)) | spread(cell(self.longitude, 180.0)) << 1;
        let letter = |number: u32| {
            let shift = 52_i64 - i64::from(number + 1) * 5;
            // Only two bits are left for the last character, so Redis always writes `0` there.
            let index = if shift < 0 { 0 } else { bits >> shift & 0x1f };
            char::from(ALPHABET[index as usize])
        };
        (0..11).map(letter).collect()
    }
}

/// Spreads the low 32 bits over the even bit positions, with zeros in between.
fn spread(bits: u64) -> u64 {
    (0..32).fold(0, |all, index| all | (bits >> index & 1) << (2 * index))
}

/// Collects the bits at the even positions. This is the inverse of [`spread`].
fn gather(bits: u64) -> u64 {
    (0..32).fold(0, |all, index| all | (bits >> (2 * index) & 1) << index)
}

/// The length of a unit in metres.
fn parse_unit(arg: &[u8]) -> Result<f64, Failure> {
    match arg.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Failure::other("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn geoadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_option = |arg: &&[u8]| {
        [&b"nx"[..], b"xx", b"ch"].iter().any(|option| arg.eq_ignore_ascii_case(option))
    };
    let options = args.from(2).take_while(is_option).count();
    let has = |option: &[u8]| args.from(2).take(options).any(|it| it.eq_ignore_ascii_case(option));
    let first = 2 + options;
    let has_triples = args.len() > first && (args.len() - first).is_multiple_of(3);
    if !has_triples || has(b"nx") && has(b"xx") {
        return Err(Failure::Syntax);
    }
    let mut zadd_args: Vec<Vec<u8>> = args.from(0).take(first).map(<[u8]>::to_vec).collect();
    for index in (first..args.len()).step_by(3) {
        let position = Position::parse(args.at(index), args.at(index + 1))?;
        zadd_args.push(position.to_score().to_string().into_bytes());
        zadd_args.push(args.at(index + 2).to_vec());
    }
    // A position is a sorted-set member whose score encodes both coordinates, so ZADD stores it.
    let command: Command = zadd_args.iter().map(Vec::as_slice).collect();
    zadd(txn, command.args(), reply)
}

/// Writes the position of a member, with the same precision as Redis.
fn reply_position(position: Position, reply: &mut ReplyBuffer) {
    reply.array(2);
    for degrees in [position.longitude, position.latitude] {
        reply.number(trim_fraction_zeros(&format!("{degrees:.17}")));
    }
}

fn geopos(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let members = txn.elements(args.at(1), SortedSet)?;
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match members.get(name) {
            Some(member) => reply_position(Position::of_score(member.score()), reply),
            None => reply.null_array(),
        }
    }
    Ok(())
}

fn geohash(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let members = txn.elements(args.at(1), SortedSet)?;
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match members.get(name) {
            Some(member) => reply.text(&Position::of_score(member.score()).geohash()),
            None => reply.null(),
        }
    }
    Ok(())
}

fn geodist(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let unit = match (args.get(4), args.len()) {
        (None, _) => 1.0,
        (Some(arg), 5) => parse_unit(arg)?,
        _ => return Err(Failure::Syntax),
    };
    let members = txn.elements(args.at(1), SortedSet)?;
    let position = |name| members.get(name).map(|member| Position::of_score(member.score()));
    match position(args.at(2)).zip(position(args.at(3))) {
        // Redis replies with four decimal places.
        Some((one, other)) => reply.text(&format!("{:.4}", one.distance(other) / unit)),
        None => reply.null(),
    }
    Ok(())
}

// ---- Searches: GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS --------------------------------

/// Area around the centre, in metres.
#[derive(Clone, Copy)]
enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// Returns the members of a sorted set that may lie within this shape around `centre`, in the
    /// order of their scores. The caller must still check each one.
    fn candidates(self, centre: Position, members: &Elements) -> impl Iterator<Item = Element<'_>> {
        let squares = match self {
            Shape::Circle { radius } => centre.squares_around(radius, radius),
            Shape::Rectangle { width, height } => centre.squares_around(width / 2.0, height / 2.0),
        };
        let rank = |score: u64| members.count_before(score as f64, &[]);
        squares.into_iter().flat_map(move |(first, end)| members.range(rank(first)..rank(end)))
    }

    /// Returns the distance of `position` from `centre` in metres, or `None` if the position is
    /// outside of this shape.
    fn distance(self, centre: Position, position: Position) -> Option<f64> {
        let distance = centre.distance(position);
        let is_inside = match self {
            Shape::Circle { radius } => distance <= radius,
            Shape::Rectangle { width, height } => {
                // As in Redis, the width is measured at the latitude of the position.
                let beside = Position { longitude: centre.longitude, ..position };
                let above = Position { latitude: centre.latitude, ..centre };
                let below = Position { latitude: position.latitude, ..above };
                beside.distance(position) <= width / 2.0 && above.distance(below) <= height / 2.0
            }
        };
        is_inside.then_some(distance)
    }
}

/// Options of a search.
struct GeoSearch<'a> {
    centre: Option<Position>,
    shape: Option<Shape>,
    /// Length of the unit of the replies, in metres.
    unit: f64,
    descending: Option<bool>,
    count: usize,
    any: bool,
    with_distance: bool,
    with_hash: bool,
    with_position: bool,
    /// The key under which the result is stored, and true if the stored scores are the distances
    /// (`STOREDIST`).
    store: Option<(&'a [u8], bool)>,
    /// The name of the keyspace notification if the result is stored.
    event: &'static str,
}

/// A member inside the searched area, with its distance from the centre in metres.
struct GeoMatch<'m> {
    member: Element<'m>,
    distance: f64,
}

fn parse_number(text: Option<&[u8]>, refusal: &str) -> Result<f64, Failure> {
    parse_float(text.ok_or(Failure::Syntax)?).ok_or_else(|| Failure::other(refusal))
}

/// Parses a length, which must not be negative.
fn length(text: Option<&[u8]>, name: &str) -> Result<f64, Failure> {
    let length = parse_number(text, &format!("ERR need numeric {name}"))?;
    let refusal = || Failure::Other(format!("ERR {name} cannot be negative"));
    if length < 0.0 { Err(refusal()) } else { Ok(length) }
}

impl<'a> GeoSearch<'a> {
    fn new() -> GeoSearch<'a> {
        GeoSearch {
            event: "georadiusstore",
            centre: None,
            shape: None,
            unit: 1.0,
            descending: None,
            count: usize::MAX,
            any: false,
            with_distance: false,
            with_hash: false,
            with_position: false,
            store: None,
        }
    }

    /// Parses the options. `is_georadius` is true for the commands that begin with GEORADIUS.
    fn options(
        mut self,
        members: &Elements,
        mut remaining: impl Iterator<Item = &'a [u8]>,
        is_georadius: bool,
    ) -> Result<GeoSearch<'a>, Failure> {
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"withdist" => self.with_distance = true,
                b"withhash" => self.with_hash = true,
                b"withcoord" => self.with_position = true,
                b"asc" => self.descending = Some(false),
                b"desc" => self.descending = Some(true),
                b"any" => self.any = true,
                b"count" => {
                    let count = parse_i64(remaining.next().ok_or(Failure::Syntax)?);
                    let count = count.ok_or(Failure::NotInteger)?;
                    let refusal = || Failure::other("ERR COUNT must be > 0");
                    self.count =
                        usize::try_from(count).ok().filter(|it| *it > 0).ok_or_else(refusal)?;
                }
                b"store" if is_georadius => {
                    self.store = Some((remaining.next().ok_or(Failure::Syntax)?, false))
                }
                b"storedist" if is_georadius => {
                    self.store = Some((remaining.next().ok_or(Failure::Syntax)?, true))
                }
                // In GEOSEARCHSTORE, STOREDIST takes no key: the destination precedes the options.
                b"storedist" if self.store.is_some() => {
                    self.store = self.store.map(|(key, _)| (key, true));
                }
                b"frommember" if !is_georadius && self.centre.is_none() => {
                    self.centre =
                        Some(centre_at(members, remaining.next().ok_or(Failure::Syntax)?)?);
                }
                b"fromlonlat" if !is_georadius && self.centre.is_none() => {
                    let longitude = remaining.next().ok_or(Failure::Syntax)?;
                    let latitude = remaining.next().ok_or(Failure::Syntax)?;
                    self.centre = Some(Position::parse(longitude, latitude)?);
                }
                b"byradius" if !is_georadius && self.shape.is_none() => {
                    let radius = length(remaining.next(), "radius")?;
                    self.unit = parse_unit(remaining.next().ok_or(Failure::Syntax)?)?;
                    self.shape = Some(Shape::Circle { radius: radius * self.unit });
                }
                b"bybox" if !is_georadius && self.shape.is_none() => {
                    let width = length(remaining.next(), "width")?;
                    let height = length(remaining.next(), "height")?;
                    self.unit = parse_unit(remaining.next().ok_or(Failure::Syntax)?)?;
                    let [width, height] = [width, height].map(|it| it * self.unit);
                    self.shape = Some(Shape::Rectangle { width, height });
                }
                _ => return Err(Failure::Syntax),
            }
        }
        if self.any && self.count == usize::MAX {
            return Err(Failure::other("ERR the ANY argument requires COUNT argument"));
        }
        Ok(self)
    }

    fn search<'m>(&self, members: &'m Elements) -> Result<Vec<GeoMatch<'m>>, Failure> {
        let centre = self.centre.ok_or_else(|| {
            Failure::other("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified")
        })?;
        let shape = self.shape.ok_or_else(|| {
            Failure::other("ERR exactly one of BYRADIUS and BYBOX can be specified")
        })?;
        let inside = shape.candidates(centre, members).filter_map(|member| {
            let distance = shape.distance(centre, Position::of_score(member.score()))?;
            Some(GeoMatch { member, distance })
        });
        // ANY accepts arbitrary matches, so the search can stop as soon as it has enough.
        let max = if self.any { self.count } else { usize::MAX };
        let mut found: Vec<GeoMatch<'m>> = inside.take(max).collect();
        // If COUNT truncates the result, the nearest members must be kept, so sort by distance.
        if self.descending.is_some() || self.count < found.len() {
            found.sort_by(|one, other| one.distance.total_cmp(&other.distance));
        }
        if self.descending == Some(true) {
            found.reverse();
        }
        found.truncate(self.count);
        Ok(found)
    }

    fn execute(
        &self,
        txn: &mut Transaction<'_>,
        members: &Elements,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        let found = self.search(members)?;
        let Some((key, distances)) = self.store else {
            self.write(&found, reply);
            return Ok(());
        };
        if self.with_distance || self.with_hash || self.with_position {
            return Err(Failure::other(
                "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and \
                 WITHCOORD options",
            ));
        }
        // With STOREDIST, the distance becomes the score of the member.
        let score = |it: &GeoMatch<'_>| match distances {
            true => it.distance / self.unit,
            false => it.member.score(),
        };
        reply.count(found.len());
        store_sorted_set(txn, key, self.event, found.iter().map(|it| (it.member.name(), score(it))))
    }

    fn write(&self, found: &[GeoMatch<'_>], reply: &mut ReplyBuffer) {
        let more = [self.with_distance, self.with_hash, self.with_position];
        let more = more.into_iter().filter(|wanted| *wanted).count();
        reply.array(found.len());
        for GeoMatch { member, distance } in found {
            if more > 0 {
                reply.array(1 + more);
            }
            reply.bulk(member.name());
            if self.with_distance {
                // Redis also writes four decimals.
                reply.text(&format!("{:.4}", distance / self.unit));
            }
            if self.with_hash {
                reply.integer(member.score() as i64);
            }
            if self.with_position {
                reply_position(Position::of_score(member.score()), reply);
            }
        }
    }
}

/// The position of a member that a search begins at.
fn centre_at(members: &Elements, name: &[u8]) -> Result<Position, Failure> {
    let member = members.get(name);
    let refusal = || Failure::other("ERR could not decode requested zset member");
    member.map(|member| Position::of_score(member.score())).ok_or_else(refusal)
}

fn geosearch(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let members = txn.elements(args.at(1), SortedSet)?;
    if members.is_empty() {
        reply.array(0);
        return Ok(());
    }
    GeoSearch::new().options(&members, args.from(2), false)?.execute(txn, &members, reply)
}

fn geosearchstore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let members = txn.elements(args.at(2), SortedSet)?;
    if members.is_empty() {
        store_sorted_set(txn, args.at(1), "geosearchstore", std::iter::empty())?;
        reply.integer(0);
        return Ok(());
    }
    let request =
        GeoSearch { store: Some((args.at(1), false)), event: "geosearchstore", ..GeoSearch::new() };
    request.options(&members, args.from(3), false)?.execute(txn, &members, reply)
}

/// Searches around a position. The radius is the argument at index `radius`, followed by its unit.
fn search_radius(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    centre: impl FnOnce(&Elements) -> Result<Position, Failure>,
    radius: usize,
) -> CommandResult {
    let members = txn.elements(args.at(1), SortedSet)?;
    // An empty source gives an empty result, so a STORE destination is deleted.
    if members.is_empty() {
        match GeoSearch::new().options(&members, args.from(radius + 2), true)?.store {
            Some((destination, _)) => {
                store_sorted_set(txn, destination, "georadiusstore", std::iter::empty())?;
                reply.integer(0);
            }
            None => reply.array(0),
        }
        return Ok(());
    }
    let centre = centre(&members)?;
    let length = length(args.get(radius), "radius")?;
    let unit = parse_unit(args.at(radius + 1))?;
    let shape = Shape::Circle { radius: length * unit };
    let request = GeoSearch { centre: Some(centre), shape: Some(shape), unit, ..GeoSearch::new() };
    request.options(&members, args.from(radius + 2), true)?.execute(txn, &members, reply)
}

fn georadius(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    search_radius(txn, args, reply, |_| Position::parse(args.at(2), args.at(3)), 4)
}

fn georadiusbymember(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    search_radius(txn, args, reply, |members| centre_at(members, args.at(2)), 3)
}

/// Refuses the options that write.
fn reject_store_options(args: Args<'_>) -> CommandResult {
    let writes =
        |arg: &[u8]| arg.eq_ignore_ascii_case(b"store") || arg.eq_ignore_ascii_case(b"storedist");
    if args.from(5).any(writes) { Err(Failure::Syntax) } else { Ok(()) }
}

fn georadius_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    reject_store_options(args)?;
    georadius(txn, args, reply)
}

fn georadiusbymember_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    reject_store_options(args)?;
    georadiusbymember(txn, args, reply)
}

#[cfg(test)]
mod tests {
    use super::Position;

    #[test]
    fn positions_are_those_of_redis() {
        // The example of Redis's manual.
        let palermo = Position { longitude: 13.361389, latitude: 38.115556 };
        let catania = Position { longitude: 15.087269, latitude: 37.502669 };
        assert_eq!(palermo.to_score(), 3_479_099_956_230_698.0);
        let [one, other] = [palermo, catania].map(|it| Position::of_score(it.to_score()));
        assert_eq!(format!("{:.4}", one.distance(other)), "166274.1516");
        assert_eq!([one.geohash(), other.geohash()], ["sqc8b49rny0", "sqdtr74hyu0"]);
    }

    #[test]
    fn distances_have_all_digits_of_redis() {
        let location = Position { longitude: 2.1909389952632, latitude: 41.433791470673 };
        let centre = Position { longitude: 2.191, latitude: 41.433 };
        let stored = Position::of_score(location.to_score());
        assert_eq!(centre.distance(stored), 88.05060698409301);
    }

    proptest::proptest! {
        #[test]
        fn the_squares_around_a_position_cover_all_that_is_near(
            longitude in -180.0..180.0_f64,
            latitude in -85.0..85.0_f64,
            east in -1.0..1.0_f64,
            north in -1.0..1.0_f64,
            scale in -6.0..2.5_f64,
        ) {
            let centre = Position { longitude, latitude };
            let degrees = 10_f64.powf(scale);
            let score = Position {
                longitude: (longitude + east * degrees + 180.0).rem_euclid(360.0) - 180.0,
                latitude: (latitude + north * degrees).clamp(-85.0, 85.0),
            }
            .to_score();
            let distance = centre.distance(Position::of_score(score));
            let squares = centre.squares_around(distance, distance);
            assert!(squares.len() <= 9);
            assert!(squares.iter().any(|(first, end)| (*first..*end).contains(&(score as u64))));
        }
    }
}
