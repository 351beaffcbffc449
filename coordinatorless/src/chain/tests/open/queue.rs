//! The queue of an open run that has its `max_members`.

use super::*;
use crate::config::steering::keys;

/// A run with a place for one stranger, after a test in which the keys 1, 2 and 3 have shown ever less work.
fn with_queue() -> Run {
    let mut run = open_run();
    run.config = run.config.with(&[(keys::MAX_MEMBERS.into(), "2".into())]).unwrap();
    let mut run = before_first_test(run);
    run.show(&[(1, 6.0), (2, 5.0), (3, 4.0)]);
    assert_eq!(run.line(), [SEATED, Some(1), Some(2)]);
    run
}

const SEATED: Option<usize> = Some(0);

impl Run {
    /// Ends a test in which these keys show so many batches.
    fn show(&mut self, work: &[(usize, f64)]) {
        let mut results = Vec::from_iter(work.iter().map(|(at, batches)| self.application(*at, *batches)));
        results.sort_by_key(|one| one.applicant);
        self.advance(&self.results(results));
    }

    /// The place of each stranger in the queue.
    fn line(&self) -> [Option<usize>; 3] {
        [1, 2, 3].map(|at| match self.chain.is_active(&self.id(at)) {
            true => SEATED,
            false => self.chain.strangers.place_in_queue(&self.id(at)),
        })
    }

    fn awaits_test(&self, at: usize) -> bool {
        self.chain
            .strangers
            .awaits_test(self.chain.view(&self.config), &self.id(at))
    }

    fn asks_to_join(&self, at: usize, join: Join) -> Change {
        let signature = self.keys[at].sign(&Body::Join(join.clone())).signature;
        Change::Join(Box::new(join), self.id(at), signature)
    }

    /// Lets only the founder work until it may evict this member, and evicts it.
    fn evict_absent(&mut self, at: usize) {
        let alone = |run: &Self, changes| {
            let work = run.sign(FOUNDER, run.commit(FOUNDER, run.quota(FOUNDER)));
            run.record_of(vec![work], changes, Vec::new())
        };
        for _ in 0..self.config.membership.evict_after_rounds {
            self.advance(&alone(self, Vec::new()));
        }
        self.advance(&alone(self, vec![Change::Evict(self.id(at))]));
    }

    fn bar(&mut self, at: usize) {
        let barred = format!("['{}']", self.id(at));
        self.pass_data(self.data_amendment(&[(keys::BARRED.into(), barred)]));
    }
}

#[test]
fn the_place_of_an_absent_member_goes_to_the_next_in_the_queue() {
    let mut run = with_queue();
    assert!(!run.awaits_test(2) && !run.awaits_test(3));
    run.evict_absent(1);
    assert_eq!(run.line(), [None, SEATED, Some(1)]);
    assert!(run.quota(2) > 0 && run.awaits_test(1));
    run.evict_absent(2);
    assert_eq!(run.line(), [None, None, SEATED]);
}

#[test]
fn a_later_test_keeps_the_order_and_drops_the_keys_that_miss_it() {
    let mut run = with_queue();
    run.call_test();
    run.show(&[(1, 6.0), (2, 4.0), (3, 11.0)]);
    assert_eq!(run.line(), [SEATED, Some(1), Some(2)]);
    run.call_test();
    run.show(&[(1, 6.0), (3, 4.0)]);
    assert_eq!(run.line(), [SEATED, None, Some(1)]);
    run.call_test();
    run.show(&[(1, 6.0), (2, 11.0), (3, 4.0)]);
    assert_eq!(run.line(), [SEATED, Some(2), Some(1)]);
}

#[test]
fn a_displaced_newcomer_waits_at_the_end() {
    let mut run = with_queue();
    run.call_test();
    run.show(&[(1, 3.0), (2, 4.0), (3, 8.0)]);
    assert_eq!(run.line(), [Some(2), Some(1), SEATED]);
}

#[test]
fn nobody_joins_past_the_queue_while_a_place_is_free() {
    let mut run = with_queue();
    run.bar(1);
    assert_eq!(run.chain.view(&run.config).free_seats(), 1);
    let jumping = run.full(vec![run.asks_to_join(3, run.join_of(3))], Vec::new());
    assert!(run.apply(&jumping).is_err());
    run.step(Vec::new(), Vec::new());
    assert_eq!(run.line(), [None, SEATED, Some(1)]);
}

#[test]
fn a_barred_key_leaves_the_queue() {
    let mut run = with_queue();
    run.bar(2);
    run.evict_absent(1);
    assert_eq!(run.line(), [None, None, SEATED]);
}

#[test]
fn a_vote_adds_places_and_a_pass_needs_none() {
    let mut run = with_queue();
    let guest = run.invite(1, 100, 50).accept(run.chain.agreed.run, &run.keys[3]);
    let join = Join {
        guest: Some(Box::new(guest)),
        ..run.join_of(3)
    };
    run.step(vec![run.asks_to_join(3, join)], Vec::new());
    assert_eq!(run.line(), [SEATED, Some(1), SEATED]);
    run.pass_data(run.data_amendment(&[(keys::MAX_MEMBERS.into(), "4".into())]));
    run.step(Vec::new(), Vec::new());
    assert_eq!(run.line(), [SEATED; 3]);
}

#[test]
fn a_seasoned_member_keeps_its_place_and_queues_after_a_break() {
    let mut run = with_queue();
    run.step(Vec::new(), Vec::new());
    run.prove_all();
    let (member, batch) = (run.id(1), run.config.data.batch_tokens());
    run.chain.members.member_mut(&member).confirmed_tokens = batch;
    (0..20).for_each(|_| run.step(Vec::new(), Vec::new()));
    assert!(!run.chain.strangers.needs_test(run.chain.view(&run.config), &member));
    run.call_test();
    run.show(&[(2, 1000.0), (3, 4.0)]);
    assert_eq!(run.line(), [SEATED, Some(1), Some(2)]);
    run.evict_absent(1);
    assert!(run.awaits_test(1));
    run.call_test();
    run.show(&[(1, 6.0), (2, 6.0), (3, 4.0)]);
    assert_eq!(run.line(), [Some(2), SEATED, Some(1)]);
}

#[test]
fn a_key_whose_result_has_expired_keeps_its_turn_through_another_test() {
    let mut run = with_queue();
    while !run.awaits_test(2) {
        run.step(Vec::new(), Vec::new());
    }
    assert_eq!(run.line(), [Some(1), Some(2), Some(3)]);
    run.call_test();
    run.show(&[(1, 4.0), (2, 5.0), (3, 6.0)]);
    assert_eq!(run.line(), [SEATED, Some(1), Some(2)]);
}

#[test]
fn a_newcomer_that_misses_a_test_is_next_in_the_queue() {
    let mut run = with_queue();
    run.call_test();
    run.show(&[(2, 5.0), (3, 4.0)]);
    assert_eq!(run.line(), [Some(1), SEATED, Some(2)]);
    assert!(run.awaits_test(1));
}

#[test]
fn a_former_member_changes_its_payout_address_from_the_queue() {
    let mut run = with_queue();
    run.step(Vec::new(), Vec::new());
    run.evict_absent(1);
    run.call_test();
    let mut moved = run.application(1, 4.0);
    moved.application.join.payout_address = "elsewhere".into();
    moved.signature = run.keys[1].sign(&moved.application.body()).signature;
    let mut results = vec![moved, run.application(2, 4.0)];
    results.sort_by_key(|one| one.applicant);
    run.advance(&run.results(results));
    assert_eq!(run.line(), [Some(1), SEATED, None]);
    assert_eq!(run.chain.ledger.get(&run.id(1)).unwrap().address, "elsewhere");
}
