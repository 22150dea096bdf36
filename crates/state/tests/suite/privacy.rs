//! Tests that a log entry makes a ledger private irreversibly, and that replays agree.

use checker::Replay;
use ledger::governance::{ChangeFault, GovernedSettings};
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::setting::Setting;

use crate::governance::{set_governors, sign_change, try_configure, ungoverned_replica};
use crate::support::{catch_up_replay, identity};

#[test]
fn making_a_ledger_private_requires_protocol_9_and_is_irreversible() {
    let mut replica = ungoverned_replica(Protocol::GOVERNORS);
    assert!(!try_configure(&mut replica, Setting::MakePrivate.change()));
    replica.raise_protocol_to(Protocol::PRIVACY);
    let open = replica.state().compute_restore_point(&|_| {}).unwrap();
    assert!(try_configure(&mut replica, Setting::MakePrivate.change()));
    assert!(!try_configure(&mut replica, Setting::MakePrivate.change()));
    assert_ne!(replica.state().compute_restore_point(&|_| {}).unwrap().state, open.state);
    replica.crash_and_recover();
    assert!(replica.state().is_private());

    let appointment = sign_change(&replica, set_governors, &[71, 72]);
    assert!(appointment.change.before.is_private && try_configure(&mut replica, appointment.carrier()));
    let opening = sign_change(&replica, |change| change.after.is_private = false, &[71, 72]);
    assert!(matches!(replica.state().check_change(&opening), Err(ChangeFault::NotAllowed(_))));
    assert!(!try_configure(&mut replica, opening.carrier()) && replica.state().is_private());
    catch_up_replay(&mut Replay::genesis(identity().cluster, identity().group, 1), replica.state());
}

#[test]
fn governors_can_make_a_ledger_private_without_changing_the_layout_of_its_settings() {
    let mut replica = ungoverned_replica(Protocol::GOVERNORS);
    let appointment = sign_change(&replica, set_governors, &[71, 72]);
    assert!(try_configure(&mut replica, appointment.carrier()));
    let combined_change = sign_change(
        &replica,
        |change| (change.after.protocol, change.after.is_private) = (Protocol::PRIVACY, true),
        &[71, 72],
    );
    assert!(!try_configure(&mut replica, combined_change.carrier()), "binaries of protocol 8 could not read it");
    let raise = sign_change(&replica, |change| change.after.protocol = Protocol::PRIVACY, &[71, 72]);
    assert!(try_configure(&mut replica, raise.carrier()));
    assert!(!try_configure(&mut replica, Setting::MakePrivate.change()), "nobody has signed it");

    let change = sign_change(&replica, |change| change.after.is_private = true, &[71, 72]);
    let [open, private] = [&change.change.before, &change.change.after].map(canonical_bytes);
    assert_eq!((open.last(), private.last(), open.len()), (Some(&9), Some(&0x89), private.len()));
    assert_eq!(borsh::from_slice::<GovernedSettings>(&private).unwrap(), change.change.after);
    assert!(try_configure(&mut replica, change.carrier()) && replica.state().is_private());
    catch_up_replay(&mut Replay::genesis(identity().cluster, identity().group, 1), replica.state());
}
