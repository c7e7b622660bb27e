//! The configs of the tables in the property tests, for each config version.

use proptest::collection::vec;
use proptest::prelude::*;
use std::time::Duration;
use tombolo_core::{ConfigHistory, Kind, OwnerDown, Policy, TableConfig};

/// One table's configs.
#[derive(Clone, PartialEq, Debug)]
pub struct Setup {
    /// For each config version, whether the last writer wins.
    pub last_writer_wins: Vec<bool>,
    /// True if it is a bag: keys are made of key and value then (rule "Bags").
    pub bag: bool,
    /// True if the records of owners that are down are hidden (rule "Hidden owners").
    pub hides: bool,
}

impl Setup {
    pub fn of(last_writer_wins: &[bool]) -> Setup {
        Setup { last_writer_wins: last_writer_wins.into(), bag: false, hides: false }
    }

    pub fn last_writer_wins() -> Setup {
        Setup::of(&[true])
    }

    pub fn siblings() -> Setup {
        Setup::of(&[false])
    }

    pub fn bag() -> Setup {
        Setup { bag: true, ..Setup::siblings() }
    }

    pub fn hiding() -> Setup {
        Setup { hides: true, ..Setup::siblings() }
    }

    /// The config of a config version.
    pub fn config(&self, config_version: u8) -> TableConfig {
        let policy = match self.last_writer_wins[usize::from(config_version)] {
            true => Policy::LastWriterWins,
            false => Policy::Newest,
        };
        TableConfig {
            kind: if self.bag { Kind::Bag } else { Kind::Set },
            policy,
            owner_down: if self.hides { OwnerDown::Hide } else { OwnerDown::Keep },
            ttl: Some(Duration::from_millis(1_000 + u64::from(config_version))),
            ..TableConfig::last_writer_wins()
        }
    }

    /// The earlier configs of a table in this config version.
    pub fn history(&self, config_version: u8) -> ConfigHistory {
        let past = (0..config_version).map(|past| self.config(past));
        past.fold(ConfigHistory::default(), |history, past| {
            history.after(&past).expect("there are few")
        })
    }

    pub fn last_config_version(&self) -> u8 {
        self.last_writer_wins.len() as u8 - 1
    }

    /// Returns true if every config version has the policy `last_writer_wins`.
    pub fn is_last_writer_wins(&self) -> bool {
        self.last_writer_wins.iter().all(|wins| *wins)
    }

    /// Returns true if every config version keeps concurrent values as siblings.
    pub fn keeps_siblings(&self) -> bool {
        !self.last_writer_wins.contains(&true)
    }

    /// Returns the encoded key under which a value is stored.
    pub fn key(&self, key: u8, value: u8) -> Vec<u8> {
        if self.bag { vec![key, value] } else { vec![key] }
    }
}

/// Tables that were never altered.
pub fn plain() -> impl Strategy<Value = Setup> {
    prop_oneof![
        2 => Just(Setup::last_writer_wins()),
        2 => Just(Setup::siblings()),
        1 => Just(Setup::bag()),
        1 => Just(Setup::hiding()),
        1 => Just(Setup::of(&[true, true])),
        1 => Just(Setup::of(&[false, false])),
    ]
}

/// Tables that were altered between `last_writer_wins` and siblings, and perhaps back.
pub fn altered() -> impl Strategy<Value = Setup> {
    (vec(any::<bool>(), 2..4), any::<bool>()).prop_map(|(history, bag)| {
        let bag = bag && history.iter().all(|wins| !wins);
        Setup { bag, ..Setup::of(&history) }
    })
}

/// Tables with and without alterations.
pub fn any_setup() -> impl Strategy<Value = Setup> {
    prop_oneof![plain(), altered()]
}
