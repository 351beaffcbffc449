//! How this machine reaches relays and web servers: the certificates that it trusts, its resolver of names, and its proxy.

use std::net::IpAddr;
use std::sync::Once;

use hyper_util::client::proxy::matcher::Matcher;
use iroh::dns::{DnsResolver, FallbackMode};
use iroh_relay::tls::CaTlsConfig;
use url::Url;

use super::scope::network;

/// Returns the authorities that Murmur trusts: a built-in list, and those of the system, which may have none or a
/// company's own. The variables `SSL_CERT_FILE` and `SSL_CERT_DIR` replace those of the system.
pub fn authorities() -> CaTlsConfig {
    let system = rustls_native_certs::load_native_certs();
    for error in &system.errors {
        tracing::warn!(
            "some certificates of this system cannot be read, so servers that need them are refused: {error}"
        );
    }
    CaTlsConfig::embedded().with_extra_roots(system.certs)
}

/// Returns a resolver that asks this system's name servers. iroh's own asks public ones too after a failure, and so shows them
/// this machine's address and the name of its relay.
pub fn dns_resolver() -> DnsResolver {
    let builder = DnsResolver::builder().with_system_defaults();
    builder.with_fallback_mode(FallbackMode::IfSystemEmpty).build()
}

/// Returns the HTTP proxy for a relay, by the variables `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`. A
/// relay on this machine or at a private address needs none. iroh's own reading of the variables ignores `NO_PROXY`.
///
/// Warns once if the variables name another kind of proxy, such as SOCKS.
pub fn proxy_for(relay: &Url) -> Option<Url> {
    static TOLD: Once = Once::new();
    let proxy = proxy_by(relay, |name| std::env::var(name).ok())?;
    if matches!(proxy.scheme(), "http" | "https") {
        return Some(proxy);
    }
    // The rest of the address may hold a password.
    TOLD.call_once(|| {
        tracing::warn!(
            "the environment names a {} proxy, but relays are reached only through an HTTP proxy, so Murmur connects to them directly. If your network forbids that, name an HTTP proxy in HTTPS_PROXY",
            proxy.scheme()
        );
    });
    None
}

/// Returns the proxy that the variables name for a relay, of whichever kind.
fn proxy_by(relay: &Url, variable: impl Fn(&str) -> Option<String>) -> Option<Url> {
    let host = relay.host_str()?.trim_matches(['[', ']']).trim_end_matches('.');
    if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| network(ip).is_some()) {
        return None;
    }
    let setting = |kind: &str| {
        let name = format!("{kind}_proxy");
        let mut values = [name.to_uppercase(), name]
            .into_iter()
            .filter_map(|name| variable(&name));
        values.find(|value| !value.is_empty())
    };
    let text = setting(relay.scheme()).or_else(|| setting("all"))?;
    let text = if text.contains("://") {
        text
    } else {
        format!("http://{text}")
    };
    let proxy = Url::parse(&text).ok()?;
    let rules = Matcher::builder()
        .all(proxy.as_str())
        .no(setting("no").unwrap_or_default());
    // The names of iroh's relays end with a dot, which the entries of `NO_PROXY` lack.
    let mut plain = relay.clone();
    plain
        .set_host(relay.host_str().map(|host| host.trim_end_matches('.')))
        .ok()?;
    rules
        .build_lossy()
        .intercept(&plain.as_str().parse().ok()?)
        .map(|_| proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_used_as_the_variables_say() {
        let proxy = |relay: &str, variables: &[(&str, &str)]| {
            let variable = |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.to_owned());
            proxy_by(&relay.parse().unwrap(), variable).map(String::from)
        };
        let (relay, set) = ("https://relay.example.org./", ("https_proxy", "me:secret@proxy:3128"));
        assert_eq!(proxy(relay, &[set]).unwrap(), "http://me:secret@proxy:3128/");
        assert_eq!(
            proxy(relay, &[("HTTPS_PROXY", ""), ("ALL_PROXY", "http://all")]).unwrap(),
            "http://all/"
        );
        assert_eq!(proxy(relay, &[set, ("NO_PROXY", "a.test, .example.org")]), None);
        assert_eq!(proxy(relay, &[("HTTP_PROXY", "http://plain")]), None);
        let socks = ("ALL_PROXY", "socks5://proxy");
        assert_eq!(proxy(relay, &[socks]).unwrap(), "socks5://proxy");
        assert_eq!(proxy(relay, &[socks, ("NO_PROXY", ".example.org")]), None);
        for near in ["https://localhost:3340", "https://192.168.1.2", "https://[::1]"] {
            assert_eq!(proxy(near, &[set]), None, "{near}");
        }
    }
}
