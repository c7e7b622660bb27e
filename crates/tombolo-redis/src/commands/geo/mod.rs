//! Commands on sorted sets whose scores are positions.

mod positions;
mod search;

use crate::spec::{Access, BOTH, ONE, READ, Run::Data, Spec, StoreOptions, WRITE, command};

/// The options of GEORADIUS that name a key for the result.
const STORES: &[&str] = &["store", "storedist"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("geoadd", -5, WRITE, ONE,
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
        "Adds members at positions.", Data(positions::geoadd)),
    command("geopos", -2, READ, ONE, "key [member [member ...]]", "Returns the positions of members.",
        Data(positions::geopos)),
    command("geohash", -2, READ, ONE, "key [member [member ...]]",
        "Returns the positions of members as geohashes.", Data(positions::geohash)),
    command("geodist", -4, READ, ONE, "key member1 member2 [M|KM|FT|MI]",
        "Returns the distance between two members.", Data(positions::geodist)),
    command("geosearch", -7, READ, ONE,
        "key FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius unit|BYBOX width \
         height unit [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        "Returns the members within an area.", Data(search::geosearch)),
    command("geosearchstore", -8, WRITE, BOTH,
        "destination source FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius \
         unit|BYBOX width height unit [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
        "Stores the members within an area.", Data(search::geosearchstore))
        .needs(Access::WRITE, Access::READ),
    command("georadius", -6, WRITE, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC] [STORE key|STOREDIST key]", "Returns the members around a position.",
        Data(search::georadius)).stores(StoreOptions { from: 6, options: STORES }),
    command("georadius_ro", -6, READ, ONE,
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC|DESC]", "Returns the members around a position.", Data(search::georadius_ro)),
    command("georadiusbymember", -5, WRITE, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC] [STORE key|STOREDIST key]",
        "Returns the members within a radius of another member.",
        Data(search::georadiusbymember)).stores(StoreOptions { from: 5, options: STORES }),
    command("georadiusbymember_ro", -5, READ, ONE,
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC]",
        "Returns the members within a radius of another \
         member.", Data(search::georadiusbymember_ro)),
];
