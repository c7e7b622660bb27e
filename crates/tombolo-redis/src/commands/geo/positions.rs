//! Geospatial commands, on sorted sets whose scores encode positions.
//!
//! A score interleaves the bits of latitude and longitude, 52 in all, exactly as in Redis.

use std::{collections::BTreeSet, f64::consts::FRAC_PI_2};

use tombolo_data::{CollectionType::SortedSet, Transaction};

use crate::{
    commands::sorted_set::zadd,
    protocol::{Args, Command, Failure, Reply, parse_float, trim_fraction_zeros},
    spec::CommandResult,
};

/// Number of bits of each coordinate.
const COORDINATE_BITS: u32 = 26;
/// The greatest latitude of the Mercator projection, as in Redis.
const MAX_LATITUDE: f64 = 85.051_128_78;
const MAX_LONGITUDE: f64 = 180.0;
/// Radius of the earth in metres, as in Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// A position in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Position {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Position {
    pub(super) fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Position, Failure> {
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
    pub(super) fn to_score(self) -> f64 {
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
    pub(super) fn of_score(score: f64) -> Position {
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
    pub(super) fn distance(self, other: Position) -> f64 {
        let latitudes = [self.latitude, other.latitude].map(f64::to_radians);
        // Convert to radians before subtracting, as Redis does, so that the last digits match.
        let longitudes = [self.longitude, other.longitude].map(f64::to_radians);
        let u = ((latitudes[1] - latitudes[0]) / 2.0).sin();
        let v = ((longitudes[1] - longitudes[0]) / 2.0).sin();
        let a = u * u + latitudes[0].cos() * latitudes[1].cos() * v * v;
        // Rounding can push the root above 1, for which `asin` would return NaN.
        2.0 * EARTH_RADIUS * a.sqrt().min(1.0).asin()
    }

    /// Returns the ranges of scores, ascending and without their ends, of at most nine squares.
    /// These cover all positions within `across` metres east or west, and `along` north or south.
    pub(super) fn squares_around(self, across: f64, along: f64) -> BTreeSet<(u64, u64)> {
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

/// Takes every other bit, from the lowest on.
fn gather(bits: u64) -> u64 {
    (0..32).fold(0, |all, index| all | (bits >> (2 * index) & 1) << index)
}

/// The length of a unit in metres.
pub(super) fn parse_unit(arg: &[u8]) -> Result<f64, Failure> {
    match arg.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Failure::other("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

pub(super) fn geoadd(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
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
pub(super) fn reply_position(position: Position, reply: &mut Reply) {
    reply.array(2);
    for degrees in [position.longitude, position.latitude] {
        reply.number(trim_fraction_zeros(&format!("{degrees:.17}")));
    }
}

pub(super) fn geopos(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let members = txn.members(args.at(1), SortedSet)?;
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match members.get(name) {
            Some(member) => reply_position(Position::of_score(member.score()), reply),
            None => reply.null_array(),
        }
    }
    Ok(())
}

pub(super) fn geohash(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let members = txn.members(args.at(1), SortedSet)?;
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match members.get(name) {
            Some(member) => reply.text(&Position::of_score(member.score()).geohash()),
            None => reply.null(),
        }
    }
    Ok(())
}

pub(super) fn geodist(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let unit = match (args.get(4), args.len()) {
        (None, _) => 1.0,
        (Some(arg), 5) => parse_unit(arg)?,
        _ => return Err(Failure::Syntax),
    };
    let members = txn.members(args.at(1), SortedSet)?;
    let position = |name| members.get(name).map(|member| Position::of_score(member.score()));
    match position(args.at(2)).zip(position(args.at(3))) {
        // Redis replies with four decimal places.
        Some((one, other)) => reply.text(&format!("{:.4}", one.distance(other) / unit)),
        None => reply.null(),
    }
    Ok(())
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
