//! Makes the object store's HTTP client use the process's shared name lookups, so that a silent name server does not stop backups.

use std::sync::Arc;

use object_store::client::{DnsFuture, DnsResolver, HttpClient, HttpConnector, ReqwestConnector};
use object_store::{ClientConfigKey, ClientOptions};
use seams::{OsEntropy, next_u64};

/// Adds the resolver to the client options, which come from the environment.
#[derive(Debug)]
pub(crate) struct SharedLookups;

impl HttpConnector for SharedLookups {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let is_random = options.get_config_value(&ClientConfigKey::RandomizeAddresses).is_none_or(|it| it != "false");
        ReqwestConnector::default().connect(&options.clone().with_dns_resolver(Arc::new(Resolver { is_random })))
    }
}

#[derive(Debug)]
struct Resolver {
    /// Whether to spread connections over the provider's addresses.
    is_random: bool,
}

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let (host, is_random) = (host.to_owned(), self.is_random);
        Box::pin(async move {
            let mut addresses = tls::resolve(&host).await?;
            if is_random {
                addresses.sort_by_cached_key(|_| next_u64(&OsEntropy));
            }
            Ok(addresses)
        })
    }
}
