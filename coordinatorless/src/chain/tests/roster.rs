//! The roster of a gathered start.

use super::*;
use crate::chain::roster::{MAX_GATHERED, Roster};
use crate::wire::Signed;

impl Run {
    /// A run whose only founder is the first key, with these changes to its settings.
    fn founded(change: impl FnOnce(&mut RunConfig)) -> Self {
        let mut run = Self::new();
        run.config.genesis.truncate(1);
        change(&mut run.config);
        run.chain = ChainState::genesis(&run.config);
        run
    }

    fn roster_of(&self, members: &[usize]) -> Roster {
        let requests = members.iter().map(|at| self.join_with(&self.keys[*at], None));
        Roster::new(&self.chain, &self.config, &self.keys[0], requests.collect())
    }

    fn under(&self, roster: &Roster) -> Result<ChainState, RuleViolation> {
        roster.start(self.chain.agreed.run, &self.config, SCHEME)
    }
}

#[test]
fn work_counts_only_under_the_roster_that_assigned_it() {
    let mut run = Run::founded(|_| ());
    let [small, large] = [&[1][..], &[1, 2, 3]].map(|members| run.roster_of(members));
    let entry = |roster: &Roster| vec![Change::Roster(roster.clone())];
    assert!(
        run.apply(&run.record_of(Vec::new(), entry(&large), Vec::new()))
            .is_err()
    );
    run.chain = run.under(&small).unwrap();
    let other = run.sign(1, run.commit(1, 1));

    run.chain = run.under(&large).unwrap();
    let assignment = run.chain.assignment(&run.config);
    assert!(run.keys.iter().all(|keys| assignment.quota(&keys.id()) == 15));
    let work: Vec<Contribution> = (0..4).map(|at| run.sign(at, run.commit(at, 15))).collect();
    for (work, changes, words) in [
        (vec![other], entry(&large), "parent"),
        (work.clone(), entry(&small), "roster"),
        (work.clone(), Vec::new(), "roster"),
    ] {
        let error = run.apply(&run.record_of(work, changes, Vec::new())).unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
    assert_eq!(run.chain.voters().len(), 1, "the founder certifies the roster");
    run.advance(&run.record_of(work, entry(&large), Vec::new()));
    let voters = run.chain.voters();
    assert!(
        run.keys
            .iter()
            .all(|keys| 4 * voters.weight_of(&keys.id()) == voters.total())
    );
    assert!(
        run.apply(&run.record_of(Vec::new(), entry(&large), Vec::new()))
            .is_err()
    );
}

#[test]
fn a_gathered_member_that_delivers_nothing_gets_no_votes() {
    let mut run = Run::founded(|_| ());
    let roster = run.roster_of(&[1, 2]);
    run.chain = run.under(&roster).unwrap();
    let work = [0, 1].map(|at| run.sign(at, run.commit(at, 1)));
    let entry = vec![Change::Roster(roster)];
    run.advance(&run.record_of(work.into(), entry, Vec::new()));
    let voters = run.chain.voters();
    let halves = [0, 1, 2].map(|at| 2 * voters.weight_of(&run.keys[at].id()) / voters.total());
    assert_eq!((halves, voters.len()), ([1, 1, 0], 2));
}

#[test]
fn a_roster_admits_only_peers_that_may_join() {
    let run = Run::founded(|_| ());
    let valid = run.roster_of(&[1, 2]);
    let forged = |joins| {
        let mut roster = valid.clone();
        roster.joins = joins;
        run.under(&roster).is_err()
    };
    let (join, _, signature) = valid.joins[0].clone();
    let Change::Join(own, founder, by_founder) = run.join_with(&run.keys[0], None) else {
        panic!()
    };
    assert!(!forged(valid.joins.clone()));
    assert!(forged(vec![valid.joins[0].clone(); 2]));
    assert!(forged(vec![(join, run.keys[3].id(), signature)]));

    assert!(forged(vec![(*own, founder, by_founder)]));
    let of_several = Run::new();
    assert!(of_several.under(&of_several.roster_of(&[])).is_err());
    let validator = run.keys[0].id().to_string();
    let open =
        Run::founded(|config| config.training = toml::toml! { steering = { open = true, validators = [validator] } });
    assert_eq!(open.roster_of(&[1, 2]).joins, []);
}

#[test]
fn a_roster_has_no_more_guests_than_seats_and_fits_into_a_message() {
    let run = Run::founded(|config| {
        config.storage.max_contribution_bytes = 1000;
        config.invite_by_founders();
    });
    assert_eq!(run.roster_of(&[1]).joins, [], "it has no pass");
    for (seats, admitted) in [(2, 2), (100, MAX_GATHERED)] {
        let pass = run.invite(seats, 100, 50);
        let requests = (100..160).map(|seed| run.guest(seed, &pass)).collect();
        let roster = Roster::new(&run.chain, &run.config, &run.keys[0], requests);
        assert_eq!(run.under(&roster).unwrap().active().count(), 1 + admitted);
        let frame = run.keys[0]
            .sign(&Body::Roster(crate::types::admission::RosterMessage {
                run: run.chain.agreed.run,
                roster,
            }))
            .to_frame();
        // Payout addresses may have 58 characters more.
        assert!(Signed::from_frame(&frame, SCHEME).is_ok() && frame.len() + 58 * admitted < crate::wire::MAX_SMALL);
    }
}
