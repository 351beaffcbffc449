//! Connects the parts that sum by slice (R35 to R37).

use crate::chain::slices::SignedSum;
use crate::protocol::State;
use crate::protocol::slices::jobs::Done;
use crate::protocol::slices::summing::Summing;
use crate::protocol::slices::sums::Sums;
use crate::types::*;

/// Without news, this peer looks at the sums at most this often. Each heartbeat asks for a look.
const SUMS_PAUSE: Micros = SECOND / 4;

impl State {
    /// Takes the result of a job.
    pub(in crate::protocol) fn on_done(&mut self, done: Done) {
        match done {
            Done::Fetched(one, pieces) if self.contributions.commit_of(&one.member) == Some(&one) => {
                self.summing.on_fetched(&self.ctx, one.member, &pieces, &mut self.out);
                self.on_news_of_sums();
            }
            // This peer has changed to another history since it ordered the job.
            Done::Summed(_, inputs)
                if inputs
                    .iter()
                    .any(|one| one.commit.parent != self.ctx.chain.agreed.record) => {}
            Done::Summed(sum, _) if sum.slot == self.ctx.slot() => {
                let signed = sum.sign(&self.ctx.keys);
                self.ctx.send(signed.to_message(), &mut self.out);
                let blob = signed.sum.blob(&signed.summer);
                if self.sums.on_sum(&self.ctx, signed, &mut self.out) {
                    self.on_sum_held(blob);
                }
            }
            Done::Checked {
                parent,
                opinion,
                inputs,
            } => {
                if parent == self.ctx.chain.agreed.record {
                    self.sums.opinions.on_checked(&self.ctx, opinion, &mut self.out);
                }
                self.sum_checks.on_checked(parent, opinion, inputs);
                self.send_reports();
                self.continue_training();
                if opinion.slot == self.ctx.slot() {
                    self.on_news_of_sums();
                }
            }
            Done::Fetched(..) | Done::Summed(..) => {}
        }
    }

    pub(in crate::protocol) fn start_slices(&mut self) {
        (self.sums, self.summing) = (Sums::default(), Summing::new(&self.ctx));
        self.looked = None;
        self.sum_reports.start_round(&self.ctx);
        self.sum_checks.start_round(&self.ctx);
    }

    pub(in crate::protocol) fn on_sum(&mut self, signed: SignedSum) {
        let blob = signed.sum.blob(&signed.summer);
        if self.sums.on_sum(&self.ctx, signed, &mut self.out) {
            self.fetch_sums(|other| *other == blob);
            self.sums.check_as_fellow(&self.ctx, &self.contributions, &mut self.out);
        }
    }

    fn fetch_sums(&mut self, is_wanted: impl Fn(&Hash) -> bool) {
        let (ctx, contributions) = (&self.ctx, &self.contributions);
        for (bit, one) in self.sums.blobs(ctx).filter(|(_, one)| is_wanted(&one.commit.blob)) {
            contributions.fetch_from_holders(ctx, &self.peers, one, Some(bit), &mut self.out);
        }
    }

    /// Notes that this peer holds a sum, and that it decodes.
    pub(in crate::protocol) fn on_sum_held(&mut self, blob: Hash) {
        let bit = self.sums.blobs(&self.ctx).find(|(_, one)| one.commit.blob == blob);
        let bit = bit.map(|(bit, _)| bit);
        if bit.is_some() || self.proposals.contributions().any(|one| one.commit.blob == blob) {
            self.contributions.on_sum(&self.ctx, blob, bit);
            self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            self.on_news_of_sums();
        }
    }

    /// Requests this peer's pieces of a member's contribution, or of all.
    pub(in crate::protocol) fn fetch_pieces(&mut self, member: Option<&PeerId>) {
        let fetch = |one| self.summing.fetch(&self.ctx, one, &mut self.out);
        match member {
            Some(member) => self.contributions.commit_of(member).into_iter().for_each(fetch),
            None => self.contributions.commits().for_each(fetch),
        }
    }

    pub(in crate::protocol) fn on_news_of_sums(&mut self) {
        self.looked = None;
        self.propose();
        self.vote_on_ready_proposals();
    }

    /// Computes the summers' turns, moves the round's deadline to the last of them, and orders this peer's sums.
    pub(in crate::protocol) fn follow_sums(&mut self) {
        let (now, available) = (self.ctx.now, self.contributions.available_count());
        if self
            .looked
            .is_some_and(|(at, count)| count == available && now < at + SUMS_PAUSE)
        {
            return;
        }
        self.looked = Some((now, available));
        let (ctx, peers, contributions) = (&self.ctx, &self.peers, &self.contributions);
        let announce_by = self.summing.move_deadline(ctx, peers, contributions);
        self.sums.update(ctx, peers, contributions, announce_by);
        if !self.regrouping.is_recovering() {
            self.summing.order(ctx, peers, contributions, &self.sums, &mut self.out);
        }
        // Without a living quorum nothing becomes available, and a regroup (R20) must not be delayed.
        match peers.has_quorum(ctx) {
            true => self.ctx.deadline.wait_until(self.sums.ends_at()),
            false => self.ctx.deadline.stop_waiting(now),
        }
    }

    /// Repeats what may have been lost, once a second.
    pub(in crate::protocol) fn tick_slices(&mut self) {
        self.fetch_sums(|_| true);
        self.fetch_pieces(None);
        self.sums.check_as_fellow(&self.ctx, &self.contributions, &mut self.out);
        if !self.ctx.observing {
            self.sums
                .repeat(&self.ctx, &self.peers, &self.contributions, &mut self.out);
            self.sum_reports.repeat(&self.ctx, &mut self.out);
            self.check_sums();
        }
    }

    pub(in crate::protocol) fn check_sums(&mut self) {
        self.sum_checks.order(&mut self.out);
        self.send_reports();
    }

    fn send_reports(&mut self) {
        let reports = self.sum_checks.reports(&self.ctx).collect();
        self.sum_reports.send(&self.ctx, reports, &mut self.out);
    }
}
