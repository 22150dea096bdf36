//! Makes the object store's HTTP client use the process-wide DNS resolver, so that an unresponsive name server does not
//! stop backups.

use std::sync::Arc;

use object_store::client::{DnsFuture, DnsResolver, HttpClient, HttpConnector, ReqwestConnector};
use object_store::{Certificate, ClientConfigKey, ClientOptions};
use seams::{OsEntropy, next_u64};

/// Creates the object store's HTTP clients, including those that fetch credentials, with the shared DNS resolver and
/// any private CA certificates.
#[derive(Debug)]
pub(crate) struct StorageHttpConnector {
    pub(crate) ca_certificates: Vec<Certificate>,
}

impl HttpConnector for StorageHttpConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let shuffles_addresses =
            options.get_config_value(&ClientConfigKey::RandomizeAddresses).is_none_or(|it| it != "false");
        let options = self.ca_certificates.iter().cloned().fold(options.clone(), ClientOptions::with_root_certificate);
        ReqwestConnector::default()
            .connect(&options.with_dns_resolver(Arc::new(StorageDnsResolver { shuffles_addresses })))
    }
}

#[derive(Debug)]
struct StorageDnsResolver {
    /// Whether to spread connections over the provider's addresses.
    shuffles_addresses: bool,
}

impl DnsResolver for StorageDnsResolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let (host, shuffles_addresses) = (host.to_owned(), self.shuffles_addresses);
        Box::pin(async move {
            let mut addresses = tls::resolve(&host).await?;
            if shuffles_addresses {
                addresses.sort_by_cached_key(|_| next_u64(&OsEntropy));
            }
            Ok(addresses)
        })
    }
}
