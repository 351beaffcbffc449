//! The reports with which voters accuse a sum, vote in the dispute over it, or show two commits of a member (R37).

pub use crate::types::sums::{Report, SignedReport};
use crate::types::*;
use crate::wire::{Body, Keys, Scheme, Signed};

/// The matter of a report: the audited round, and a slice or a member.
pub type Matter = (Slot, Result<u32, PeerId>);

impl Report {
    pub(crate) fn body(&self) -> Body {
        Body::Report(self.clone())
    }

    pub fn double(one: Contribution, other: Contribution) -> Self {
        Self::Double(Box::new(if one < other { (one, other) } else { (other, one) }))
    }

    pub fn matter(&self) -> Matter {
        match self {
            Self::Verdict { slot, slice, .. } => (*slot, Ok(*slice)),
            Self::Double(both) => (both.0.commit.slot, Err(both.0.member)),
        }
    }

    pub fn is_mismatch(&self) -> bool {
        matches!(self, Self::Verdict { finding, .. } if *finding == Finding::Mismatch)
    }

    pub fn sign(self, keys: &Keys) -> SignedReport {
        SignedReport {
            voter: keys.id(),
            signature: keys.sign(&self.body()).signature,
            report: self,
        }
    }
}

impl SignedReport {
    /// Orders the reports of a record.
    pub fn key(&self) -> (Matter, PeerId) {
        (self.report.matter(), self.voter)
    }

    pub fn to_message(&self) -> Signed {
        Signed {
            signer: self.voter,
            body: self.report.body(),
            signature: self.signature,
        }
    }

    /// Whether the report and the commits in it are signed, and these are two commits of work for one round.
    pub fn is_proven(&self, scheme: Scheme) -> bool {
        let is_work = |one: &Contribution| {
            !one.commit.is_empty() && one.commit.shards.len() == 1 && Signed::from(one).verify(scheme).is_ok()
        };
        let is_double = |(one, other): &(Contribution, Contribution)| {
            (one.member, one.commit.slot) == (other.member, other.commit.slot)
                && one.commit < other.commit
                && is_work(one)
                && is_work(other)
        };
        self.to_message().verify(scheme).is_ok() && !matches!(&self.report, Report::Double(both) if !is_double(both))
    }
}
