//! Requests for an open run's entry test (R38). A request is an application without work.

use crate::chain::open::places::{Application, SignedApplication};
use crate::protocol::context::{Context, Outbox};
use crate::types::*;

/// The holder of a pass asks for a test only after so many rounds and so much time. The members may find its pass expired.
const PASS_PATIENCE: (u64, Micros) = (3, 10 * SECOND);

#[derive(Default)]
pub(in crate::protocol) struct TestRequests {
    /// Whether a key has asked for a test that no record has called yet.
    is_asked: bool,
    /// The round and the time at which this peer could first have asked.
    waits_since: Option<(Round, Micros)>,
}

impl TestRequests {
    pub fn start_round(&mut self, ctx: &Context) {
        self.is_asked = self.is_asked && ctx.chain.strangers.can_call_test(ctx.view());
    }

    /// Asks for a test if this peer needs one, and could train afterwards. `join` is its request to join.
    pub fn ask(&mut self, ctx: &Context, join: Option<Join>, has_pass: bool, out: &mut Outbox) {
        let (chain, slot) = (&ctx.chain, ctx.slot());
        let can_train = !ctx.is_server && ctx.model.is_some();
        let is_due = || {
            chain.strangers.can_call_test(chain.view(&ctx.config))
                && chain.strangers.awaits_test(chain.view(&ctx.config), &ctx.me())
        };
        let Some(join) = join.filter(|_| can_train && is_due()) else {
            return;
        };
        let (round, time) = *self.waits_since.get_or_insert((slot.round, ctx.now));
        if has_pass && (slot.round.0 < round.0 + PASS_PATIENCE.0 || ctx.now < time + PASS_PATIENCE.1) {
            return;
        }
        let request = Application::without_work(Join { slot, ..join });
        ctx.remind_proposers(ctx.keys.sign(&request.body()), out);
        self.is_asked = true;
    }

    /// Notes another key's request. Only the first one is passed on, because one is as good as many.
    pub fn on_request(&mut self, ctx: &Context, request: &SignedApplication, out: &mut Outbox) {
        if !self.is_asked && ctx.chain.strangers.deserves_test(ctx.view(), request) {
            self.is_asked = true;
            ctx.relay(request.message(), out);
        }
    }

    /// Whether this peer's proposal calls a test.
    pub fn is_asked(&self) -> bool {
        self.is_asked
    }
}
