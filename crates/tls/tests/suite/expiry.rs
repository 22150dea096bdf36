//! Tests how the expiry time of a certificate chain is computed.

use std::fs;
use std::time::SystemTime;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tls::{Files, Identity, OwnFiles};

fn certificate_parameters(name: &str, expiry_year: i32) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_after = date_time_ymd(expiry_year, 1, 1);
    parameters.is_ca = if name == "leaf" { IsCa::ExplicitNoCa } else { IsCa::Ca(BasicConstraints::Unconstrained) };
    parameters
}

#[test]
fn a_chain_expires_at_the_earliest_expiry_on_its_longest_lived_path() {
    // The leaf certificate always expires in 2200. A case with several roots models a root certificate renewed with the
    // same key.
    for (roots, intermediate, expected_year, expected_authority) in [
        (&[2300][..], 2300, 2200, None),
        (&[2300], 2150, 2150, Some("CN=intermediate")),
        (&[2100], 2150, 2100, Some("CN=root")),
        (&[2001], 2300, 2001, Some("CN=root")),
        (&[2001, 2300], 2300, 2200, None),
    ] {
        let [root_key, middle_key, leaf_key, unrelated_key] = [(); 4].map(|()| KeyPair::generate().unwrap());
        let root = |name, year, key| certificate_parameters(name, year).self_signed(key).unwrap().pem();
        let mut bundle = [2002, 2120, 2400].map(|year| root("unrelated", year, &unrelated_key)).concat();
        bundle.extend(roots.iter().map(|year| root("root", *year, &root_key)));
        let issue = |name, year, key: &KeyPair, issuer, issuer_key: &KeyPair| {
            certificate_parameters(name, year)
                .signed_by(key, &Issuer::new(certificate_parameters(issuer, year), issuer_key))
                .unwrap()
                .pem()
        };
        let chain = issue("leaf", 2200, &leaf_key, "intermediate", &middle_key)
            + &issue("intermediate", intermediate, &middle_key, "root", &root_key);

        let directory = tempfile::tempdir().unwrap();
        let [authority, certificate, key] = ["ca.crt", "own.crt", "own.key"].map(|name| directory.path().join(name));
        fs::write(&authority, bundle).unwrap();
        fs::write(&certificate, chain).unwrap();
        seams::files::replace_with_mode(&key, leaf_key.serialize_pem().as_bytes(), 0o600).unwrap();
        let identity = Identity::calling(Files { authority, own: Some(OwnFiles { certificate, key }) }).unwrap();
        assert_eq!(identity.expires(), Some(SystemTime::from(date_time_ymd(expected_year, 1, 1))));
        assert_eq!(identity.expiring_authority().as_deref(), expected_authority);
    }
}
