//! Commands on sorted sets whose scores are positions.

mod positions;
mod search;

use crate::spec::{Access, BOTH, ONE, READ, Run::Data, Spec, Store, WRITE, row};

/// The options of GEORADIUS that name a key for the result.
const STORES: &[&str] = &["store", "storedist"];

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("geoadd", -5, WRITE, ONE,
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
        "Adds members at positions.", Data(positions::geoadd)),
    row("geopos", -2, READ, ONE, "key [member [member ...]]", "Returns the positions of members.",
        Data(positions::geopos)),
    row("geohash", -2, READ, ONE, "key [member [member ...]]",
        "Returns the positions of members as geohashes.", Data(positions::geohash)),
    row("geodist", -4, READ, ONE, "key member1 member2 [M|KM|FT|MI]",
        "Returns the distance between two members.", Data(positions::geodist)),
    row("geosearch", -7, READ, ONE,
        "key FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius unit|BYBOX width \
         height unit [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        "Returns the members within an area.", Data(search::geosearch)),
    row("geosearchstore", -8, WRITE, BOTH,
        "destination source FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius \
         unit|BYBOX width height unit [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
        "Stores the members within an area.", Data(search::geosearchstore))
        .needs(Access::WRITE, Access::READ),
    row("georadius", -6, WRITE, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC] [STORE key|STOREDIST key]", "Returns the members around a position.",
        Data(search::georadius)).stores(Store { from: 6, options: STORES }),
    row("georadius_ro", -6, READ, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC]", "Returns the members around a position.", Data(search::georadius_ro)),
    row("georadiusbymember", -5, WRITE, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC] [STORE key|STOREDIST key]",
        "Returns the members within a radius of another member.",
        Data(search::georadiusbymember)).stores(Store { from: 5, options: STORES }),
    row("georadiusbymember_ro", -5, READ, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC]",
        "Returns the members within a radius of another \
         member.", Data(search::georadiusbymember_ro)),
];
