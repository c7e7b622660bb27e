//! A node makes, alters and opens the fragments of a table, in whatever order it hears of them.

use crate::memory::{Memory, NOW, linked, me, peer};
use std::collections::BTreeMap;
use tombolo_core::{
    AdminError, Declaration, DeclarationError, DeclareError, Dropped, Effect, Epochs, Event,
    JoinState, Merge, Message, Node, Notice, Policy, Settings, TableId, full_name,
};

fn hears(
    node: &mut Node<Memory>,
    fragment: u16,
    declaration: &Declaration,
    epochs: &Epochs,
) -> Vec<Effect> {
    let name = full_name("t", 0, fragment);
    let declaration = declaration.clone();
    let epochs = epochs.clone();
    let message = Message::Declare { name, declaration, epochs };
    node.handle(NOW, Event::Received { from: peer().incarnation(), message })
}

fn three() -> Declaration {
    Declaration { fragments: 3, ..Declaration::default() }
}

/// The fragments that the peer is told of.
fn told(effects: &[Effect]) -> Vec<String> {
    let names = effects.iter().filter_map(|effect| match effect {
        Effect::Send { message: Message::Declare { name, .. }, .. } => Some(name.clone()),
        _ => None,
    });
    names.collect()
}

fn attached(effects: &[Effect]) -> Vec<TableId> {
    let attached = effects.iter().filter_map(|effect| match effect {
        Effect::Attach { table, .. } => Some(*table),
        _ => None,
    });
    attached.collect()
}

fn notices(effects: &[Effect]) -> Vec<&Notice> {
    let notices = effects.iter().filter_map(|effect| match effect {
        Effect::Notice(notice) => Some(notice),
        _ => None,
    });
    notices.collect()
}

#[test]
fn a_node_that_hears_of_one_fragment_creates_all_fragments() {
    let mut node = linked();
    let effects = hears(&mut node, 2, &three(), &Epochs::default());
    let made = &node.tables().made;
    assert_eq!(*made, [("t".into(), 2), ("t".into(), 1), ("t".into(), 0)]);
    assert_eq!(told(&effects), ["t\u{1}2", "t\u{1}1", "t"]);
    assert!(matches!(notices(&effects)[..], [Notice::Adopted { table, .. }] if table == "t"));
    // Only what the peer is known to have is attached to it.
    assert_eq!(attached(&effects), [TableId::of_fragment("t", 0, 2)]);
    let effects = hears(&mut node, 0, &three(), &Epochs::default());
    assert_eq!(attached(&effects), [TableId::of("t")]);
    assert_eq!(
        (told(&effects).len(), notices(&effects).len(), node.tables().made.len()),
        (0, 0, 3)
    );
    let views = node.table_views();
    assert!(views.iter().all(|view| view.name == "t" && view.declaration == three()));
    let missing = views.iter().map(|view| (view.fragment, view.missing.len()));
    assert_eq!(BTreeMap::from_iter(missing), BTreeMap::from([(0, 1), (1, 1), (2, 1)]));
}

#[test]
fn a_table_opens_in_all_fragments_at_once() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    // It begins the cluster, since there is nobody to look for.
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), members: Vec::new() });
    let (_, effects) = node.create(NOW, "t", three()).unwrap();
    assert_eq!(told(&effects).len(), 3);
    let later = NOW.plus(2_000);
    // The peer has but one of them, as far as is known: the others would be open by now.
    let mut effects = hears(&mut node, 1, &three(), &Epochs::default());
    effects.extend(node.handle(later, Event::Tick { wall: later }));
    let opened = |effects: &[Effect]| {
        effects.iter().filter(|effect| matches!(effect, Effect::Writable { .. })).count()
    };
    assert_eq!(opened(&effects), 0);
    assert!(node.table_views().iter().all(|view| !view.writable));
    let effects = node.handle(later, Event::Unlinked { peer: peer(), closed: true });
    assert_eq!(opened(&effects), 0);
    let later = later.plus(2_000);
    let effects = node.handle(later, Event::Tick { wall: later });
    assert_eq!(opened(&effects), 3);
    let last = effects.iter().rev().find(|effect| matches!(effect, Effect::Writable { .. }));
    assert_eq!(last, Some(&Effect::Writable { table: TableId::of("t") }));
}

#[test]
fn an_alteration_of_one_fragment_is_one_of_all() {
    let mut node = linked();
    hears(&mut node, 0, &three(), &Epochs::default());
    let altered = Declaration { policy: Policy::Newest, ..three() };
    let epochs = Epochs::default().after(&three()).unwrap();
    let effects = hears(&mut node, 1, &altered, &epochs);
    let adopted = effects.iter().filter(|effect| matches!(effect, Effect::Adopt { .. }));
    assert_eq!(adopted.count(), 3);
    assert!(node.table_views().iter().all(|view| view.declaration == altered && view.epoch == 1));
    assert!(matches!(
        notices(&effects)[..],
        [Notice::Altered { table, .. }] if *table == TableId::of("t")
    ));
    // Here it is altered in all fragments as well, and not in their number.
    let again = Declaration { merge: Merge::Hold, ..altered };
    let effects = node.alter(NOW, "t", again.clone()).unwrap();
    assert_eq!(told(&effects).len(), 3);
    let fewer = Declaration { fragments: 2, ..again };
    assert!(matches!(
        node.alter(NOW, "t", fewer),
        Err(AdminError::Fragments { ours: 3, wanted: 2, .. })
    ));
}

#[test]
fn another_number_of_fragments_is_a_mismatch_of_all() {
    let mut node = linked();
    let in_use = Epochs::from_past(Vec::new(), true).unwrap();
    hears(&mut node, 0, &three(), &in_use);
    let other = Declaration { fragments: 2, ..three() };
    for fragment in [1, 0] {
        let effects = hears(&mut node, fragment, &other, &in_use);
        let mismatches = notices(&effects).into_iter().filter_map(|notice| match notice {
            Notice::Mismatch(mismatch) => Some((&mismatch.ours, &mismatch.theirs)),
            _ => None,
        });
        // Told once, of the table.
        let ours = three();
        let told = mismatches.collect::<Vec<_>>();
        assert_eq!(told, if fragment == 0 { vec![(&ours, &other)] } else { Vec::new() });
        assert_eq!(attached(&effects), []);
    }
    assert!(node.table_views().iter().all(|view| {
        view.mismatches == [(peer().incarnation(), other.clone())] && view.missing.is_empty()
    }));
    assert!(matches!(node.create(NOW, "t", other), Err(DeclareError::Mismatch(_))));
}

/// Two nodes declare a table at one moment, and cannot both have their way.
#[test]
fn a_table_that_was_never_in_use_gives_way_to_one_of_another_shape() {
    let mut node = linked();
    node.create(NOW, "t", three()).unwrap();
    let other = Declaration { fragments: 2, ..three() };
    let in_use = Epochs::from_past(Vec::new(), true).unwrap();
    let effects = hears(&mut node, 0, &other, &in_use);
    assert!(matches!(notices(&effects)[..], [Notice::Overruled(_)]));
    assert_eq!((told(&effects).len(), attached(&effects)), (2, vec![TableId::of("t")]));
    let views = node.table_views();
    assert!(views.len() == 2 && views.iter().all(|view| view.declaration == other));
    assert!(matches!(node.create(NOW, "t", three()), Err(DeclareError::Mismatch(_))));
}

#[test]
fn a_fragment_that_cannot_be_is_refused() {
    let mut node = linked();
    let effects = hears(&mut node, 3, &three(), &Epochs::default());
    let error = DeclarationError::NoFragment { fragment: 3, of: 3 };
    let table = "t".into();
    let peer = "peer".into();
    assert_eq!(notices(&effects), [&Notice::Refused { table, peer, error }]);
    for fragments in [0, 65] {
        let declaration = Declaration { fragments, ..three() };
        let effects = hears(&mut node, 0, &declaration, &Epochs::default());
        assert!(matches!(notices(&effects)[..], [Notice::Refused { .. }]));
        let refused = node.create(NOW, "t", declaration).unwrap_err();
        assert_eq!(refused, DeclareError::Invalid(DeclarationError::Fragments(fragments)));
    }
    assert!(node.tables().made.is_empty());
}

#[test]
fn a_new_peer_hears_of_dropped_tables_first() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    node.create(NOW, "t", Declaration::default()).unwrap();
    node.drop_table("t").unwrap();
    node.create(NOW, "t", Declaration::default()).unwrap();
    let effects =
        node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), members: Vec::new() });
    let dropped = Message::Dropped(vec![Dropped { name: "t".into(), generations: 1 }]);
    let place = |wanted: &dyn Fn(&Message) -> bool| {
        let sent =
            |effect: &Effect| matches!(effect, Effect::Send { message, .. } if wanted(message));
        effects.iter().position(sent).expect("it is sent")
    };
    let declared = place(&|message| matches!(message, Message::Declare { .. }));
    assert!(place(&|message| *message == dropped) < declared);
}

#[test]
fn a_peer_cannot_declare_tables_without_end() {
    let mut node = linked();
    let declaration = Declaration { fragments: 64, ..Declaration::default() };
    let mut refused = 0;
    for number in 0..520 {
        let name = format!("t{number}");
        let declaration = declaration.clone();
        let message = Message::Declare { name, declaration, epochs: Epochs::default() };
        let effects = node.handle(NOW, Event::Received { from: peer().incarnation(), message });
        let is_refusal = |notice: &&&Notice| matches!(notice, Notice::Refused { .. });
        refused += notices(&effects).iter().filter(is_refusal).count();
    }
    assert_eq!((node.tables().made.len(), refused), (512 * 64, 8));
}

/// A table that opened before would not wait for that peer at its first write.
#[test]
fn a_table_stays_closed_while_the_declaration_of_a_peer_gives_way() {
    let opens = |in_use| {
        let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
        node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
        node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), members: Vec::new() });
        let message = Message::Join(JoinState::Joined);
        node.handle(NOW, Event::Received { from: peer().incarnation(), message });
        let used = Epochs::from_past(Vec::new(), true).unwrap();
        node.restore(NOW, "t", three(), used, &[]).unwrap();
        let epochs = Epochs::from_past(Vec::new(), in_use).unwrap();
        hears(&mut node, 0, &Declaration::default(), &epochs);
        node.table_views().iter().all(|view| view.writable)
    };
    assert!(opens(true) && !opens(false));
}
