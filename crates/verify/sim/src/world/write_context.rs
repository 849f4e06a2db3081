//! The simulator's implementation of `procedures::procedure::WriteContext`. A sender has a name, but no token or
//! password.

use std::time::Duration;

use base::{GroupId, Index};
use bytes::Bytes;
use mvcc::{Command, Identity, Need, Outcome, OutcomeResult, Replication, Txn, TxnResult};
use procedures::host::{Failure, Member as _};
use procedures::procedure::{
    ResponseReader, Unread, WriteContext, WriteHost as _, authorize_and_write, authorize_leases,
};
use procedures::read;
use procedures::remote::Caller as _;
use procedures::routing::Layout;

use super::procedure_host::{Error, SimHost};
use crate::machine::decode_mark;

/// An index that no auth index exceeds.
const ALWAYS_AUTHORIZED: Index = Index(u64::MAX);

/// The sender of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// Any sender in a run without users. Its authorization never becomes outdated, not even after an election.
    Unrestricted,
    Member,
    User(&'static str),
}

/// One write on a machine.
pub(super) struct SimWrite<'a> {
    pub(super) host: &'a SimHost,
    pub(super) sender: Sender,
    /// The time between each authorization and its proposal. A server spends it on a quota check, or without a CPU.
    pub(super) delay: Option<Duration>,
}

impl SimWrite<'_> {
    pub(super) async fn execute(&self, command: &Command) -> Result<Outcome, Error> {
        match authorize_and_write(self.host, self, command).await? {
            // The ledger of transactions resolves it.
            Outcome { result: OutcomeResult::ResponseTooLarge, .. } => Err(Error::Unknown),
            outcome => Ok(outcome),
        }
    }

    fn check_locally(&self, needs: &[Need]) -> Result<Option<Identity>, Error> {
        let auth = self.host.auth();
        let (Sender::User(user), true) = (self.sender, auth.is_enabled()) else { return Ok(None) };
        let identity = Identity { user: user.to_owned(), revision: auth.revision() };
        auth.check(Some(&identity), needs, &*self.host.stores.view(GroupId::META)).map_err(Failure::from)?;
        Ok(Some(identity))
    }
}

impl ResponseReader for SimWrite<'_> {
    async fn read(&self, txn: Txn) -> Result<TxnResult, Unread> {
        self.host.read_response(txn).await.ok_or(Unread::Failed)
    }
}

impl WriteContext<Error> for SimWrite<'_> {
    fn is_from_member(&self) -> bool {
        self.sender == Sender::Member
    }

    fn layout(&self) -> Layout {
        read::ReadHost::layout(self.host)
    }

    fn applied(&self) -> Index {
        if self.sender == Sender::Unrestricted {
            return ALWAYS_AUTHORIZED;
        }
        let mark =
            mvcc::mark(&*self.host.stores.view(GroupId::META)).and_then(|mark| mark.map(decode_mark).transpose());
        mark.expect("the engine in memory is intact").map_or(Index(0), |mark| mark.position.index)
    }

    fn is_fenced(&self) -> bool {
        let replication = Replication::load(&*self.host.stores.view(GroupId::META));
        replication.expect("the engine in memory is intact").fenced_for.is_some()
    }

    fn is_auth_enabled(&self) -> bool {
        self.sender != Sender::Unrestricted && self.host.auth().is_enabled()
    }

    async fn check(&self, needs: &[Need]) -> Result<Option<Identity>, Error> {
        if let Ok(identity) = self.check_locally(needs) {
            return Ok(identity);
        }
        self.host.catch_up().await?;
        self.check_locally(needs)
    }

    async fn check_at_holders(&self, needs: &[Need]) -> Result<Option<Identity>, Error> {
        let Some(identity) = self.check(needs).await? else { return Ok(None) };
        authorize_leases(self.host, &identity, needs).await?;
        Ok(Some(identity))
    }

    async fn admit(&self, _: &Command) -> Result<(), Error> {
        if let Some(delay) = self.delay {
            self.host.pause(delay).await;
        }
        Ok(())
    }

    async fn propose_single(&self, _: &Command, payload: Bytes) -> Result<Outcome, Error> {
        self.host.propose(GroupId::META, payload).await
    }
}
