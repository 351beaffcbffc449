//! Passes and seats of a private run.

use super::*;
use crate::chain::amendments::{Amendment, Ballot, Enactment};
use crate::chain::guests::INVITERS;
use crate::chain::statements::signing_address;
use crate::config::steering::keys;
use crate::pass::{Guest, Invitation, Refusal, Terms};
use crate::wire::Canonical;

fn peer(seed: u8) -> Keys {
    Keys::new([seed; 32], SCHEME)
}

impl Run {
    /// A run whose first member is the only inviter.
    fn private() -> Self {
        let mut run = Self::new();
        let inviters = (INVITERS.to_owned(), format!("[\"{}\"]", run.keys[0].id()));
        run.config = run.config.with([&inviters]).unwrap();
        run.chain = ChainState::genesis(&run.config);
        run
    }

    pub fn invite(&self, seats: u32, last_round: u64, secret: u8) -> Invitation {
        let terms = Terms::new(seats, u64::MAX, Round(last_round));
        Invitation::new(self.chain.agreed.run, &self.keys[0], terms, [secret; 32])
    }

    pub fn join_with(&self, keys: &Keys, guest: Option<Guest>) -> Change {
        let join = Join {
            slot: self.chain.next_slot(),
            vrf_key: VrfKeys::derive(keys).public(),
            signer: signing_address(keys),
            payout_address: "pay me".to_owned(),
            guest: guest.map(Box::new),
        };

        let signed = keys.sign(&Body::Join(join.clone()));
        Change::Join(Box::new(join), signed.signer, signed.signature)
    }

    pub fn guest(&self, seed: u8, invitation: &Invitation) -> Change {
        self.join_with(&peer(seed), Some(invitation.accept(self.chain.agreed.run, &peer(seed))))
    }

    fn changing(&self, mut changes: Vec<Change>) -> Record {
        changes.sort_by_key(Change::subject);
        let all = (0..4).map(|member| self.sign(member, self.commit(member, 1))).collect();
        self.record_of(all, changes, Vec::new())
    }

    fn change(&mut self, changes: Vec<Change>) {
        self.advance(&self.changing(changes));
    }

    #[track_caller]
    fn refuses(&self, change: Change, words: &str) {
        let error = self.apply(&self.changing(vec![change])).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }

    fn enact(&mut self, key: &str, ids: &[PeerId]) {
        let mut amendment = Amendment::new(self.chain.view(&self.config), self.keys[0].id(), String::new());
        amendment.set = vec![(key.to_owned(), toml::Value::try_from(ids).unwrap().to_string())];
        let ballot = Ballot::new(amendment.id(), true);
        let signed = self.keys.iter().map(|keys| ballot.sign(amendment.run, keys));
        let ballots = signed.map(|one| (one.signer, one.signature)).collect();
        self.change(vec![Change::Enactment(Box::new(Enactment { amendment, ballots }))]);
    }
}

#[test]
fn a_pass_admits_as_many_guests_as_it_has_seats() {
    let mut run = Run::private();
    let pass = run.invite(2, 100, 50);
    run.refuses(run.join_with(&peer(10), None), Refusal::NoPass.reason());
    run.change(vec![run.guest(10, &pass)]);
    assert!(run.chain.is_active(&peer(10).id()));
    assert_eq!(run.chain.ledger.get(&peer(10).id()).unwrap().address, "pay me");

    // Each of these requests is valid alone.
    let mut both = vec![run.guest(11, &pass), run.guest(12, &pass)];
    let error = run.apply(&run.changing(both.clone())).unwrap_err();
    assert!(error.to_string().contains("more guests than a pass has seats"));
    run.chain.guests.keep_seated(run.chain.view(&run.config), &mut both);
    run.change(both);
    assert!(run.chain.is_active(&peer(11).id()));
    run.refuses(run.guest(12, &pass), Refusal::UsedUp.reason());
    run.change(vec![run.guest(12, &run.invite(1, 100, 51))]);
    assert_eq!(ChainState::from_bytes(&run.chain.to_bytes()).unwrap(), run.chain);
}

#[test]
fn a_pass_expires_after_its_last_round() {
    let mut run = Run::private();
    let pass = run.invite(5, 1, 50);
    run.change(vec![run.guest(10, &pass)]);
    run.refuses(run.guest(11, &pass), Refusal::Expired.reason());
}

#[test]
fn copied_and_forged_passes_admit_nobody() {
    let run = Run::private();
    let (id, terms) = (run.chain.agreed.run, Terms::new(1, u64::MAX, Round(100)));
    let (pass, thief) = (run.invite(1, 100, 50), peer(11));
    let mut enlarged = pass.accept(id, &thief);
    enlarged.pass.terms.seats = 9;
    let own = Invitation::new(id, &thief, terms, [51; 32]);
    let mut renamed = own.accept(id, &thief);
    renamed.pass.inviter = run.keys[0].id();
    let forged = [
        pass.accept(id, &peer(10)),
        enlarged,
        renamed,
        own.accept(id, &thief),
        Invitation::new(id, &run.keys[1], terms, [52; 32]).accept(id, &thief),
        Invitation::new(RunId([1; 32]), &run.keys[0], terms, [53; 32]).accept(id, &thief),
    ];
    for guest in forged {
        run.refuses(run.join_with(&thief, Some(guest)), Refusal::Invalid.reason());
    }
    let honest = run.guest(11, &pass);
    let Change::Join(join, ..) = &honest else {
        unreachable!()
    };
    assert_eq!(join.payout_address, "pay me");
    let sent = crate::wire::Canonical::to_canonical(join);
    assert!(!sent.windows(32).any(|bytes| bytes == [50; 32]));
    assert!(join.to_canonical().len() < 1024, "gossip must be able to carry it");
    run.apply(&run.changing(vec![honest])).unwrap();
}

#[test]
fn a_guest_returns_without_a_seat_even_if_the_chain_has_forgotten_its_account() {
    let mut run = Run::private();
    let (pass, guest) = (run.invite(1, 1, 50), peer(10));
    run.change(vec![run.guest(10, &pass)]);
    let leave = Leave {
        slot: run.chain.next_slot(),
    };
    let signature = guest.sign(&Body::Leave(leave.clone())).signature;
    run.change(vec![Change::Leave(leave, guest.id(), signature)]);
    assert!(run.chain.member(&guest.id()).is_none() && run.chain.ledger.get(&guest.id()).is_none());
    assert_eq!(
        run.chain.guest_list(&run.config).unwrap().check_peer(&guest.id()),
        Ok(())
    );
    run.refuses(run.guest(10, &run.invite(1, 100, 51)), "needs none");
    run.change(vec![run.join_with(&guest, None)]);
    assert!(run.chain.is_active(&guest.id()));
}

#[test]
fn amendments_bar_passes_and_guests_and_change_the_inviters() {
    let mut run = Run::private();
    let (pass, other) = (run.invite(5, 100, 50), run.invite(5, 100, 51));
    run.change(vec![run.guest(10, &pass), run.guest(11, &pass)]);
    run.enact(keys::BARRED, &[pass.pass().key, peer(11).id()]);
    run.refuses(run.guest(12, &pass), Refusal::Withdrawn.reason());
    run.refuses(run.guest(11, &other), "removed");
    let list = run.chain.guest_list(&run.config).unwrap();
    let verdicts = [10, 11, 12].map(|seed| list.check_peer(&peer(seed).id()));
    assert_eq!(verdicts, [Ok(()), Err(Refusal::Removed), Err(Refusal::NoPass)]);

    run.enact(INVITERS, &[run.keys[1].id()]);
    run.refuses(run.guest(12, &other), Refusal::Invalid.reason());
    run.enact(INVITERS, &[]);
    assert!(run.chain.guest_list(&run.config).is_none());
    run.change(vec![run.join_with(&peer(12), None)]);
}
