//! Looks up the addresses that peers publish under their keys: on iroh's servers, if the user chose iroh's relays, and
//! on a DHT (distributed hash table) with `--dht`. This way peers find each other even after the addresses of all of
//! them have changed.
//!
//! Only peers that the address book trusts ([`Book::trusts`]) are looked up, since a peer that is not a member could
//! publish the address of any machine.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use iroh::address_lookup::{
    AddrFilter, AddressLookup, AddressLookupBuilder, DnsAddressLookup, Error, Item, MemoryLookup, PkarrPublisher,
    PkarrResolver,
};
use iroh::{Endpoint, PublicKey};
use iroh_mainline_address_lookup::DhtAddressLookup;
use n0_mainline::DhtBuilder;
use tokio::time::Instant;

use super::book::Book;
use super::{NetConfig, NetError, Relay};

/// Shortest time between two lookups of one peer. The endpoint remembers each result for a minute.
const PAUSE: Duration = Duration::from_secs(30);

/// Looks up only peers that the address book trusts, each at most once in [`PAUSE`].
#[derive(Debug)]
struct Trusted<L> {
    lookup: L,
    book: Arc<Book>,
    asked: Mutex<HashMap<PublicKey, Instant>>,
}

impl<L: AddressLookup> AddressLookup for Trusted<L> {
    fn resolve(&self, peer: PublicKey) -> Option<BoxStream<'static, Result<Item, Error>>> {
        if !self.book.trusts(peer) {
            return None;
        }
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.retain(|_, at| at.elapsed() < PAUSE);
        let is_new = !asked.contains_key(&peer);
        let found = is_new.then(|| {
            asked.insert(peer, Instant::now());
            self.lookup.resolve(peer)
        })??;
        let book = self.book.clone();
        let reachable = move |item: Item| {
            let addr = book.reachable_part(item.to_endpoint_addr());
            Item::new(addr.into(), item.provenance(), item.last_updated())
        };
        Some(found.map_ok(reachable).boxed())
    }
}

/// Lets the endpoint look up peers and, if the user chose iroh's relays, publish its own address on iroh's servers.
/// With `--dht`, returns the DHT, on which the caller must publish the address. On the DHT, others see only the URL of
/// this peer's relay or, without a relay, its IP addresses.
///
/// Removes all other services but `of_book`. `iroh-gossip` adds one that would bring back the addresses that the book omits.
///
/// # Errors
/// [`NetError::Bind`] if the socket for the DHT cannot be opened.
pub(super) fn add(
    endpoint: &Endpoint,
    config: &NetConfig,
    book: &Arc<Book>,
    of_book: MemoryLookup,
) -> Result<Option<DhtAddressLookup>, NetError> {
    let failed = |error: &dyn std::error::Error| NetError::Bind(error.to_string());
    let services = endpoint.address_lookup().map_err(|error| failed(&error))?;
    services.clear();
    services.add(of_book);
    if config.relay == Relay::Default {
        let publisher = PkarrPublisher::n0_dns().into_address_lookup(endpoint);
        services.add(publisher.map_err(|error| failed(&error))?);
        let resolver = PkarrResolver::n0_dns().into_address_lookup(endpoint);
        services.add(trusted(resolver.map_err(|error| failed(&error))?, book));
        let dns = DnsAddressLookup::n0_dns().into_address_lookup(endpoint);
        services.add(trusted(dns.map_err(|error| failed(&error))?, book));
    }
    let Some(nodes) = &config.dht else { return Ok(None) };
    let mut dht = DhtBuilder::default();
    if !nodes.is_empty() {
        dht.bootstrap(nodes);
    }
    let shown = match config.relay {
        Relay::None => AddrFilter::unfiltered(),
        Relay::Default | Relay::Url(_) => AddrFilter::relay_only(),
    };
    let lookup = DhtAddressLookup::builder().dht_builder(dht).addr_filter(shown);
    let lookup = lookup.secret_key(endpoint.secret_key().clone()).build();
    let lookup = lookup.map_err(|error| failed(&error))?;
    services.add(trusted(lookup.clone(), book));
    Ok(Some(lookup))
}

fn trusted<L: AddressLookup>(lookup: L, book: &Arc<Book>) -> Trusted<L> {
    Trusted {
        lookup,
        book: book.clone(),
        asked: Mutex::default(),
    }
}
