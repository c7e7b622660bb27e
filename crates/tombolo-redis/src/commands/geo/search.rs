//! Geospatial searches: GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS.

use tombolo_data::{CollectionType::SortedSet, Member, Members, Transaction};

use super::positions::{Position, parse_unit, reply_position};
use crate::{
    commands::sorted_set::store_sorted_set,
    protocol::{Args, Failure, Reply, parse_float, parse_i64},
    spec::CommandResult,
};

/// Area around the centre, in metres.
#[derive(Clone, Copy)]
enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// The members of a sorted set that may be inside, in the order of their scores.
    fn candidates(self, centre: Position, members: &Members) -> impl Iterator<Item = Member<'_>> {
        let squares = match self {
            Shape::Circle { radius } => centre.squares_around(radius, radius),
            Shape::Rectangle { width, height } => centre.squares_around(width / 2.0, height / 2.0),
        };
        let rank = |score: u64| members.count_before(score as f64, &[]);
        squares.into_iter().flat_map(move |(first, end)| members.range(rank(first)..rank(end)))
    }

    /// The distance to the centre, if the position is inside.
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
    /// Key for the result, and true if the distances are to be its scores.
    store: Option<(&'a [u8], bool)>,
    /// The name under which a store is announced.
    event: &'static str,
}

struct GeoMatch<'m> {
    member: Member<'m>,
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
        members: &Members,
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

    fn search<'m>(&self, members: &'m Members) -> Result<Vec<GeoMatch<'m>>, Failure> {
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
        members: &Members,
        reply: &mut Reply,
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

    fn write(&self, found: &[GeoMatch<'_>], reply: &mut Reply) {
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
fn centre_at(members: &Members, name: &[u8]) -> Result<Position, Failure> {
    let member = members.get(name);
    let refusal = || Failure::other("ERR could not decode requested zset member");
    member.map(|member| Position::of_score(member.score())).ok_or_else(refusal)
}

pub(super) fn geosearch(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let members = txn.members(args.at(1), SortedSet)?;
    if members.is_empty() {
        reply.array(0);
        return Ok(());
    }
    GeoSearch::new().options(&members, args.from(2), false)?.execute(txn, &members, reply)
}

pub(super) fn geosearchstore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let members = txn.members(args.at(2), SortedSet)?;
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
    reply: &mut Reply,
    centre: impl FnOnce(&Members) -> Result<Position, Failure>,
    radius: usize,
) -> CommandResult {
    let members = txn.members(args.at(1), SortedSet)?;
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

pub(super) fn georadius(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    search_radius(txn, args, reply, |_| Position::parse(args.at(2), args.at(3)), 4)
}

pub(super) fn georadiusbymember(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    search_radius(txn, args, reply, |members| centre_at(members, args.at(2)), 3)
}

/// Refuses the options that write.
fn reject_store_options(args: Args<'_>) -> CommandResult {
    let writes =
        |arg: &[u8]| arg.eq_ignore_ascii_case(b"store") || arg.eq_ignore_ascii_case(b"storedist");
    if args.from(5).any(writes) { Err(Failure::Syntax) } else { Ok(()) }
}

pub(super) fn georadius_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reject_store_options(args)?;
    georadius(txn, args, reply)
}

pub(super) fn georadiusbymember_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reject_store_options(args)?;
    georadiusbymember(txn, args, reply)
}
