//! Asks the peers of a run without taking part in it.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use iroh::Endpoint;

use super::door;
use super::pool::Pool;
use super::{DialError, NetConfig, NetError, Request, Response, alpn, endpoint, requests};
use crate::pass::Credential;
use crate::types::{PeerId, RunId};
use crate::wire::{Keys, Scheme};

/// Sends requests to the members of a run without taking part in the run. A visitor has a random key and accepts no
/// connections.
#[derive(Debug)]
pub struct Visitor {
    endpoint: Endpoint,
    questions: Pool,
    run: RunId,
    credential: Credential,
}

impl Visitor {
    /// Opens a socket on any free port. Takes relay and known addresses from `config`. In a private run, the visitor may
    /// read as much as the peer with the key in `config`.
    ///
    /// # Errors
    /// [`NetError::BadRelay`], [`NetError::Bind`].
    pub fn start(config: NetConfig) -> BoxFuture<'static, Result<Self, NetError>> {
        async move {
            let member = Keys::new(config.secret, Scheme::Ed25519);
            let config = NetConfig {
                secret: rand::random(),
                ..config
            };
            let endpoint = endpoint::bind_outgoing(&config).await?;
            let questions = Pool::new(endpoint.clone(), alpn("sync", config.run));
            let credential = Credential::visitor(config.run, &member, endpoint::peer_id(endpoint.id()));
            Ok(Self {
                endpoint,
                questions,
                run: config.run,
                credential,
            })
        }
        .boxed()
    }

    /// Sends a request to one peer and waits for the response, as [`super::Net::request`] does.
    ///
    /// # Errors
    /// Those of [`super::Net::request`].
    pub fn request(
        &self,
        to: PeerId,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response, NetError>> {
        async move {
            match requests::ask(&self.questions, to, &request, deadline).await {
                // The member of a private run closes the connection of a visitor that has not knocked.
                Err(
                    NetError::Unreachable { .. }
                    | NetError::Dial {
                        error: DialError::Refused(_),
                        ..
                    },
                ) => {
                    door::knock(&self.endpoint, self.run, endpoint::public_key(to)?, &self.credential).await;
                    requests::ask(&self.questions, to, &request, deadline).await
                }
                outcome => outcome,
            }
        }
        .boxed()
    }

    /// Closes all connections.
    pub fn close(self) -> BoxFuture<'static, ()> {
        async move { self.endpoint.close().await }.boxed()
    }
}
