//! The certificate that csv-web shows.

use crate::{Result, unix_ms};
use csv_api_client::model::{Certificate, Problem, ProblemKind};
use std::time::Duration;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{crypto, sign::CertifiedKey};

const DAY: Duration = Duration::from_secs(86_400);
/// Apple's systems take none that is valid for longer than 825 days.
const VALID_DAYS: u32 = 800;
/// So long before its end a certificate should be replaced.
pub(crate) const ENDING_MS: u64 = 30 * 86_400_000;

/// Makes one that is signed by itself, for these names and addresses.
pub(crate) fn make(cluster: &str, names: &[String]) -> Result<Certificate> {
    let mut params = rcgen::CertificateParams::new(names).map_err(Problem::invalid)?;
    params.distinguished_name.push(rcgen::DnType::CommonName, format!("csvfs cluster {cluster}"));
    params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(unix_ms()) - DAY;
    params.not_after = params.not_before + VALID_DAYS * DAY;
    let key = rcgen::KeyPair::generate().map_err(Problem::internal)?;
    Ok(Certificate {
        chain_pem: params.self_signed(&key).map_err(Problem::invalid)?.pem(),
        key_pem: key.serialize_pem(),
    })
}

/// Refuses a name that no client could match against a certificate.
pub(crate) fn check_name(name: &str) -> Result<()> {
    ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).map(drop).map_err(|_| {
        Problem::invalid(format!("{name:?} is not a DNS name or IP address, such as cluster.example.org"))
    })
}

/// Refuses what csv-web could not serve.
pub(crate) fn check(certificate: &Certificate) -> Result<()> {
    let wrong = |what: &str, error: &dyn std::fmt::Display| Problem::invalid(format!("{what}: {error}"));
    // The chain is shown to whoever asks for the settings.
    if certificate.chain_pem.contains("PRIVATE KEY") {
        return Err(Problem::invalid("the chain contains a private key; provide only the certificates"));
    }
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes())
        .collect::<std::result::Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| wrong("the certificate is not in PEM format", &error))?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())
        .map_err(|error| wrong("the key is not in PEM format, or has a passphrase", &error))?;
    CertifiedKey::from_der(chain, key, &crypto::ring::default_provider())
        .map_err(|error| wrong("the certificate is not for this key", &error))?;
    if ends_unix_ms(certificate) <= Some(unix_ms()) {
        return Err(Problem::invalid("the certificate has expired"));
    }
    let is_for_servers = |der: CertificateDer<'_>| {
        let parsed = x509_parser::parse_x509_certificate(&der);
        parsed.is_ok_and(|(_, leaf)| {
            !leaf.is_ca() && leaf.subject_alternative_name().is_ok_and(|names| names.is_some())
        })
    };
    if !leaf(certificate).is_some_and(is_for_servers) {
        return Err(Problem::refusal(
            ProblemKind::Invalid,
            "clients would reject the certificate, because it is a CA's or has no subject alternative name",
            "With `openssl req -x509`, add `-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:NAME`.",
        ));
    }
    Ok(())
}

/// Refuses a CA certificate that csv-web could not load.
pub(crate) fn check_authority(pem: &str) -> Result<()> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map(drop)
        .map_err(|error| Problem::invalid(format!("ca_pem is not a certificate in PEM format: {error}")))
}

fn leaf(certificate: &Certificate) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes()).ok()
}

pub(crate) fn ends_unix_ms(certificate: &Certificate) -> Option<u64> {
    let ends_s =
        x509_parser::parse_x509_certificate(&leaf(certificate)?).ok()?.1.validity().not_after.timestamp();
    Some(u64::try_from(ends_s).ok()? * 1000)
}

/// Its SHA-256, as browsers show it.
pub(crate) fn fingerprint(certificate: &Certificate) -> Option<String> {
    let digest = ring::digest::digest(&ring::digest::SHA256, &leaf(certificate)?);
    Some(digest.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_strangers_certificate_is_refused() {
        let [own, strangers] = ["a", "b"].map(|name| make(name, &["10.0.0.1".to_owned()]).unwrap());
        check(&own).unwrap();
        assert!(ends_unix_ms(&own) > Some(unix_ms() + ENDING_MS));
        let refused = check(&Certificate { chain_pem: strangers.chain_pem, ..own.clone() }).unwrap_err();
        assert!(refused.detail.contains("not for this key"), "{refused}");
        assert!(check(&Certificate { chain_pem: String::new(), ..own }).is_err());
    }

    #[test]
    fn a_certificate_that_clients_would_reject_is_refused() {
        let (mut authority, key) =
            (rcgen::CertificateParams::new(["a".to_owned()]).unwrap(), rcgen::KeyPair::generate().unwrap());
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority = Certificate {
            chain_pem: authority.self_signed(&key).unwrap().pem(),
            key_pem: key.serialize_pem(),
        };
        for certificate in [authority, make("a", &[]).unwrap()] {
            assert!(check(&certificate).unwrap_err().detail.contains("clients would reject"));
        }
    }

    #[test]
    fn a_ca_file_may_have_white_space_around_its_lines() {
        let pem = make("a", &["a".to_owned()]).unwrap().chain_pem;
        csv_api_client::https::trusting(Some(&pem.replace('\n', "\t\r\n  "))).unwrap();
    }
}
