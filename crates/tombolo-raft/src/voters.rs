//! Chooses the voters: a pure function from the group's members to the set that should vote.
//!
//! Every node with strict tables is a member, but at most seven vote, and the others are learners.
//! On each tick, the leader calls [`wanted`], and changes the membership if the result differs from
//! the current voters.
//!
//! For example, n1, n2 and n3 vote, and n4 is a learner. If n3 stops replying, it is first
//! `BrieflyAbsent`, and nothing changes. After ten seconds it is `Unfit`, and n4 takes its vote. If
//! there were no learner, n3 would stay a voter.
//!
//! A member is *fit* if it is linked, has a working disk, and has caught up with the log. The
//! choice follows these rules:
//!
//! - The number of voters is 1, 2, 3, 5 or 7, and as high as the fit members allow.
//! - Voters are spread over sites and zones. The group prefers fewer voters if only the smaller set
//!   survives the loss of a zone. For example, with three nodes in zone a and one each in zones b
//!   and c, three voters are chosen, one from each zone.
//! - The number of voters never falls merely because a node is down.
//!
//! Invariant: after any change, a majority of the voters is fit.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::MemberId;

/// Maximum number of voters. With up to eight nodes, every majority of the nodes then includes a
/// majority of the voters.
const MAX_VOTERS: usize = 7;

/// How suitable a member is as a voter. A smaller value is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Fitness {
    /// As healthy as `Fit`, and linked for so long that it may replace a healthy voter to improve
    /// the spread over zones.
    Stable,
    /// Linked, with a disk that works and a log that has caught up.
    Fit,
    /// Absent, but too briefly to be replaced.
    BrieflyAbsent,
    /// Absent, leaving, lagging or unable to vote. A voter keeps its vote until a learner can
    /// replace it.
    Unfit,
    /// An operator has taken away the member's vote while it is down, or has removed the member. It
    /// loses its vote even if no learner can replace it.
    Dismissed,
}

/// A member of the group, as its leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) votes: bool,
    pub(crate) fitness: Fitness,
    /// The zone, as `site` or `site/zone`. A member without one counts as alone in its zone.
    pub(crate) zone: Option<String>,
}

pub(crate) type Members = BTreeMap<MemberId, Member>;

/// Returns the number of voters for this number of nodes. It is odd, because an even number
/// tolerates no more failures than the odd number below it. The exception is two nodes, which both
/// vote, so that each write is on two disks.
pub(crate) fn size_for(nodes: usize) -> usize {
    if nodes <= 2 { nodes } else { (nodes.min(MAX_VOTERS) - 1) | 1 }
}

/// Returns how many more voters may fail, or `None` if the `working` ones are no majority. A joint
/// configuration has two `sets` of voters, and needs a majority of each.
pub(crate) fn failure_tolerance(
    sets: &[BTreeSet<MemberId>],
    working: &BTreeSet<MemberId>,
) -> Option<usize> {
    let of =
        |set: &BTreeSet<MemberId>| set.intersection(working).count().checked_sub(set.len() / 2 + 1);
    sets.iter().map(of).min()?
}

/// Returns the voters that the group should have. Keeps the current voters if a majority of the new
/// ones would not be [`Fitness::Fit`] or better, that is, linked, caught up and able to vote.
/// `is_healthy` is true if all nodes of the cluster are linked.
pub(crate) fn wanted(members: &Members, is_healthy: bool) -> BTreeSet<MemberId> {
    let voters: BTreeSet<MemberId> =
        members.iter().filter(|it| it.1.votes).map(|it| *it.0).collect();
    let is_fit = |member_id: &&MemberId| members[member_id].fitness <= Fitness::Fit;
    let staying = voters.iter().filter(|member_id| members[member_id].fitness < Fitness::Dismissed);
    let largest = size_for(staying.count().max(members.keys().filter(is_fit).count()));
    let is_healthy = is_healthy && voters.iter().all(|member_id| is_fit(&member_id));
    let of_size = |size| {
        let is_sound =
            voters.iter().all(|member_id| members[member_id].fitness <= Fitness::BrieflyAbsent);
        let has_vacancy = size != voters.len() || !is_sound;
        choose(members, size, if has_vacancy { Fitness::Fit } else { Fitness::Stable })
    };
    // Try smaller sets of voters too, because a smaller set may survive the loss of a zone where a
    // larger set would not. But never go below the current number of voters while a node is down.
    let min_size = if is_healthy { 3 } else { voters.len().max(3) };
    let mut choices = (min_size..=largest).rev().step_by(2).map(of_size);
    let is_spread = |member_ids: &BTreeSet<MemberId>| {
        let zones: Vec<_> =
            member_ids.iter().map(|member_id| members[member_id].zone.as_deref()).collect();
        critical_zone(&zones).is_none()
    };
    let wanted = choices.find(is_spread).unwrap_or_else(|| of_size(largest));
    if 2 * wanted.iter().filter(is_fit).count() > wanted.len() { wanted } else { voters }
}

/// Picks `size` voters, one at a time. The candidates are the current voters that are not
/// dismissed, and the learners whose fitness is `needed` or better. Each pick compares them by
/// these criteria, in order:
///
/// - A member that is not `Unfit` comes first.
/// - Its site, and then its zone, should have the fewest voters picked so far.
/// - A current voter is preferred to a learner.
/// - The better fitness wins.
fn choose(members: &Members, size: usize, needed: Fitness) -> BTreeSet<MemberId> {
    let mut chosen = BTreeSet::new();
    for _ in 0..size {
        let beside = |member: &Member, part: fn(&str) -> &str| {
            let own = member.zone.as_deref().map(part);
            let others =
                chosen.iter().map(|member_id| members[member_id].zone.as_deref().map(part));
            others.filter(|other| other.is_some() && *other == own).count()
        };
        let may_vote = |member: &Member| {
            member.fitness <= needed || member.votes && member.fitness < Fitness::Dismissed
        };
        let open =
            members.iter().filter(|(member_id, it)| may_vote(it) && !chosen.contains(*member_id));
        let best = open.min_by_key(|(_, it)| {
            let is_unfit = it.fitness == Fitness::Unfit;
            (is_unfit, beside(it, site), beside(it, |zone| zone), !it.votes, it.fitness)
        });
        let best = best.map(|(member_id, _)| *member_id);
        chosen.extend(best);
    }
    chosen
}

fn site(zone: &str) -> &str {
    zone.split_once('/').map_or(zone, |(site, _)| site)
}

/// Returns a zone or site whose loss would leave no majority, given the zone of each voter. Sites
/// count only if there are at least three, because with two sites, one of them always has at least
/// half of the voters.
pub(crate) fn critical_zone<'z>(zones: &[Option<&'z str>]) -> Option<&'z str> {
    let named: Vec<&str> = zones.iter().flatten().copied().collect();
    let sites: Vec<&str> = named.iter().map(|zone| site(zone)).collect();
    let critical = |all: &[&'z str]| {
        let count = |one: &str| all.iter().filter(|other| **other == one).count();
        all.iter().copied().find(|one| 2 * count(one) >= zones.len())
    };
    let has_three_sites = sites.iter().collect::<BTreeSet<_>>().len() >= 3;
    critical(&named).or_else(|| critical(&sites).filter(|_| has_three_sites))
}

#[cfg(test)]
mod tests {
    use super::Fitness::*;
    use super::*;

    /// Parses members from a text such as `V l:a U:eu/a`. Each letter gives a member's fitness: `v`
    /// is `Stable`, `l` is `Fit`, `m` is `BrieflyAbsent`, `u` is `Unfit` and `d` is `Dismissed`. A
    /// capital letter is a voter, and a small one a learner. The zone follows the colon.
    fn members(words: &str) -> Members {
        let member = |word: &str| {
            let (letter, zone) = word.split_once(':').map_or((word, None), |it| (it.0, Some(it.1)));
            let at = "vlmud".find(&letter.to_lowercase()).unwrap();
            let fitness = [Stable, Fit, BrieflyAbsent, Unfit, Dismissed][at];
            Member { votes: letter != letter.to_lowercase(), fitness, zone: zone.map(Into::into) }
        };
        (1..).zip(words.split(' ').map(member)).collect()
    }

    fn after(words: &str) -> Vec<MemberId> {
        wanted(&members(words), true).into_iter().collect()
    }

    #[test]
    fn a_change_of_the_voters_needs_a_majority_of_the_old_and_of_the_new_ones() {
        let joint = [[1, 2, 3].into(), [1, 2, 3, 4, 5].into()];
        assert_eq!(failure_tolerance(&joint, &[3, 4, 5].into()), None);
        assert_eq!(failure_tolerance(&joint, &[1, 2].into()), None);
        assert_eq!(failure_tolerance(&joint, &[1, 2, 3, 4, 5].into()), Some(1));
        assert_eq!(failure_tolerance(&joint[1..], &[3, 4, 5].into()), Some(0));
        assert_eq!(failure_tolerance(&[], &[1].into()), None);
    }

    /// Applies `wanted` until the voters no longer change, and returns the zones of the voters.
    fn settled(mut members: Members) -> Vec<Option<String>> {
        for _ in 0..3 {
            let voters = wanted(&members, true);
            if members.iter().all(|(member_id, it)| it.votes == voters.contains(member_id)) {
                return voters.iter().map(|member_id| members[member_id].zone.clone()).collect();
            }
            members.iter_mut().for_each(|(member_id, it)| it.votes = voters.contains(member_id));
        }
        panic!("the voters keep changing: {members:?}");
    }

    #[test]
    fn a_learner_replaces_a_voter_before_the_set_grows() {
        assert_eq!(after("V V V l"), [1, 2, 3]);
        assert_eq!(after("V V M l l"), [1, 2, 3]);
        assert_eq!(after("V V U l l"), [1, 2, 4]);
        assert_eq!(after("V V V l l"), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn only_an_operator_lowers_the_number_of_voters() {
        assert_eq!(after("V V V U U"), [1, 2, 3, 4, 5]);
        assert_eq!(after("V V V U D"), [1, 2, 3]);
        assert_eq!(after("V:a V:a U:b V:b V:c v:a"), [1, 2, 4, 5, 6]);
        assert_eq!(after("V V D"), [1, 2]);
        assert_eq!(after("V D"), [1]);
        assert_eq!(after("V U D"), [1, 2, 3], "the fit one would be no majority");
    }

    #[test]
    fn only_a_stable_learner_replaces_a_fit_voter() {
        assert_eq!(after("V:a V:a V:b l:c"), [1, 2, 3]);
        assert_eq!(after("V:a V:a V:b v:c"), [1, 3, 4]);
    }

    #[test]
    fn every_change_keeps_a_fit_majority_and_the_number_of_voters() {
        let letters = ["V", "L", "M", "U", "D", "v", "l", "u"];
        for count in 1..=5 {
            for mut number in 0..letters.len().pow(count) {
                let words = (0..count as usize).map(|at| {
                    let letter = letters[number % letters.len()];
                    number /= letters.len();
                    format!("{letter}:{}", ["a", "a", "b", "a", "c"][at])
                });
                let words = words.collect::<Vec<_>>().join(" ");
                let members = members(&words);
                let wanted = wanted(&members, false);
                if members.iter().all(|(member_id, it)| it.votes == wanted.contains(member_id)) {
                    continue;
                }
                let chosen = || wanted.iter().map(|member_id| &members[member_id]);
                let staying = members.values().filter(|it| it.votes && it.fitness != Dismissed);
                assert!(wanted.len() >= size_for(staying.count()), "{words}");
                assert!(2 * chosen().filter(|it| it.fitness <= Fit).count() > wanted.len());
                assert!(chosen().all(|it| it.fitness <= Fit || it.votes), "{words}");
                assert!(chosen().all(|it| it.fitness != Dismissed), "{words}");
            }
        }
    }

    #[test]
    fn with_three_zones_the_loss_of_any_one_leaves_a_majority() {
        let layouts = [["a", "b", "c"], ["eu/a", "eu/b", "eu/c"], ["eu/a", "eu/b", "us/a"]];
        for (names, sizes) in layouts.iter().flat_map(|it| (0..125).map(move |sizes| (it, sizes))) {
            let sizes = [sizes % 5, sizes / 5 % 5, sizes / 25];
            let zones = names.iter().zip(sizes).flat_map(|(name, more)| vec![name; more + 1]);
            let words: Vec<_> = zones.map(|zone| format!("v:{zone}")).collect();
            let voters = settled(members(&words.join(" ").replacen('v', "V", 3)));
            for name in names {
                let lost = voters.iter().filter(|zone| zone.as_deref() == Some(name)).count();
                assert!(2 * lost < voters.len(), "{words:?} gives {voters:?}");
            }
        }
    }

    #[test]
    fn with_three_sites_the_loss_of_any_one_leaves_a_majority() {
        let voters = settled(members("V:eu/a V:eu/b V:eu/c v:us/a v:asia/a"));
        assert_eq!(voters.iter().flatten().filter(|zone| zone.starts_with("eu")).count(), 1);
    }
}
