//! Tells the run when this peer's addresses change.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use iroh::address_lookup::AddressLookup;
use iroh::{Endpoint, Watcher};
use iroh_mainline_address_lookup::DhtAddressLookup;

use super::book::Book;
use super::endpoint;
use super::gossip::Announcer;
use super::links::Links;

/// How long this peer waits after a change of its addresses before it announces them, since several may change one
/// after the other.
const SETTLED: Duration = Duration::from_secs(2);

/// How often this peer sends its address over its links even if the address has not changed. Another process with the
/// same key, started from a copy of the peer's directory, may have sent a different address before it stopped.
const RENEWAL: Duration = Duration::from_secs(10);

/// Announces this peer's addresses whenever they change, for example when a laptop moves to another network. The
/// modules `links` and `gossip` send them to peers with a new link and to new gossip neighbours.
pub(super) async fn announce_moves(
    endpoint: Endpoint,
    book: Arc<Book>,
    links: Links,
    announcer: Announcer,
    dht: Option<DhtAddressLookup>,
) {
    let mut changes = endpoint.watch_addr().stream();
    let mut announced = None;
    loop {
        match tokio::time::timeout(RENEWAL, changes.next()).await {
            Ok(Some(_)) => tokio::time::sleep(SETTLED).await,
            Ok(None) => return,
            Err(_) => {}
        }
        let addr = endpoint::address(&endpoint).await;
        book.review(&addr);
        let card = Bytes::from(book.own_card(&addr));
        links.send_card(&card);
        if announced.as_ref() == Some(&addr) {
            continue;
        }
        announcer.announce_card(card);
        if let Some(dht) = &dht {
            dht.publish(&addr.clone().into());
        }
        announced = Some(addr);
    }
}
