//! Formats a certificate's subject as Java does (RFC 2253), because `x509` ACLs compare that text.

use conclave_net::tls::der;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, X509Certificate};

use super::hex;

const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Returns the `x509` identity of a DER certificate, or `None` if it cannot be parsed.
#[must_use]
pub fn certificate_subject(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let mut names = Vec::new();
    for name in certificate.subject().iter() {
        names.push(name.iter().map(attribute).collect::<Option<Vec<_>>>()?.join("+"));
    }
    names.reverse();
    Some(names.join(","))
}

/// Formats an attribute as `KEYWORD=text`. If it has no keyword or is not text, its value is written as `#` and its DER
/// encoding in hexadecimal.
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    if let (Some(keyword), Ok(text)) = (keyword, attribute.as_str()) {
        return Some(format!("{keyword}={}", escape(text)));
    }
    let encoded = der::encode(u8::try_from(attribute.attr_value().tag().0).ok()?, attribute.as_slice());
    Some(format!("{}=#{}", keyword.unwrap_or(&oid), hex(&encoded)))
}

fn escape(text: &str) -> String {
    // Spaces are escaped only at the start and the end of the text.
    let leading_spaces = text.len() - text.trim_start_matches(' ').len();
    let unpadded = leading_spaces..text.trim_end_matches(' ').len();

    let mut escaped = String::new();
    for (index, character) in text.char_indices() {
        if ",=+<>#;\"\\".contains(character) || !unpadded.contains(&index) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    #[test]
    fn subjects_are_reversed_and_escaped() -> Result<(), rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Acme, Inc. ");
        params.distinguished_name.push(DnType::CommonName, "ann");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 5]), "7");
        let subject = super::certificate_subject(params.self_signed(&KeyPair::generate()?)?.der());
        assert_eq!(subject.as_deref(), Some(r"2.5.4.5=#0c0137,CN=ann,O=Acme\, Inc.\ "));
        Ok(())
    }
}
