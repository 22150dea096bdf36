//! Tests that a log entry makes a ledger private irreversibly, and that replays agree.

use checker::Replay;
use ledger::governance::{ChangeFault, GovernedSettings};
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::setting::Setting;

use crate::governance::{appoint, signed, takes, ungoverned};
use crate::support::{follow, identity};

#[test]
fn a_ledger_becomes_private_from_protocol_9_on_and_stays_so() {
    let mut replica = ungoverned(Protocol::GOVERNORS);
    assert!(!takes(&mut replica, Setting::MakePrivate.change()));
    replica.raise_protocol_to(Protocol::PRIVACY);
    let open = replica.state().restore_point(&|_| {}).unwrap();
    assert!(takes(&mut replica, Setting::MakePrivate.change()));
    assert!(!takes(&mut replica, Setting::MakePrivate.change()));
    assert_ne!(replica.state().restore_point(&|_| {}).unwrap().state, open.state);
    replica.crash_and_recover();
    assert!(replica.state().is_private());

    let appointment = signed(&replica, appoint, &[71, 72]);
    assert!(appointment.change.before.is_private && takes(&mut replica, appointment.carrier()));
    let opening = signed(&replica, |change| change.after.is_private = false, &[71, 72]);
    assert!(matches!(replica.state().check_change(&opening), Err(ChangeFault::NotAllowed(_))));
    assert!(!takes(&mut replica, opening.carrier()) && replica.state().is_private());
    follow(&mut Replay::genesis(identity().cluster, identity().group, 1), replica.state());
}

#[test]
fn governors_make_a_ledger_private_and_until_then_its_settings_keep_their_encoding() {
    let mut replica = ungoverned(Protocol::GOVERNORS);
    let appointment = signed(&replica, appoint, &[71, 72]);
    assert!(takes(&mut replica, appointment.carrier()));
    let at_once = signed(
        &replica,
        |change| (change.after.protocol, change.after.is_private) = (Protocol::PRIVACY, true),
        &[71, 72],
    );
    assert!(!takes(&mut replica, at_once.carrier()), "binaries of protocol 8 could not read it");
    let raise = signed(&replica, |change| change.after.protocol = Protocol::PRIVACY, &[71, 72]);
    assert!(takes(&mut replica, raise.carrier()));
    assert!(!takes(&mut replica, Setting::MakePrivate.change()), "nobody has signed it");

    let change = signed(&replica, |change| change.after.is_private = true, &[71, 72]);
    let [open, private] = [&change.change.before, &change.change.after].map(canonical_bytes);
    assert_eq!((open.last(), private.last(), open.len()), (Some(&9), Some(&0x89), private.len()));
    assert_eq!(borsh::from_slice::<GovernedSettings>(&private).unwrap(), change.change.after);
    assert!(takes(&mut replica, change.carrier()) && replica.state().is_private());
    follow(&mut Replay::genesis(identity().cluster, identity().group, 1), replica.state());
}
