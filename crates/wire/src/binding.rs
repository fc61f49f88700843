//! Binds the subject of an OpenID Connect issuer to a user.
//!
//! A binding is stored as a role without permissions, named `oidc:ISSUER#SUBJECT#USER`, and holds while that user has
//! the role. So only root can create one, a user that is created again has none, and etcd keeps it.

/// The tokens of `issuer` for `subject` log in as `user`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Binding {
    pub issuer: String,
    pub subject: String,
    pub user: String,
}

const ROLE_PREFIX: &str = "oidc:";

impl Binding {
    #[must_use]
    pub fn new(issuer: &str, subject: &str, user: &str) -> Self {
        Self { issuer: issuer.to_owned(), subject: subject.to_owned(), user: user.to_owned() }
    }

    /// Returns the binding that a role stands for, if any.
    #[must_use]
    pub fn from_role(role: &str) -> Option<Self> {
        let (issuer, rest) = role.strip_prefix(ROLE_PREFIX)?.split_once('#')?;
        let (subject, user) = rest.split_once('#')?;
        let binding = Self { issuer: unescape(issuer), subject: unescape(subject), user: user.to_owned() };
        // Members look a binding up by name, so another spelling has no effect.
        (binding.role() == role).then_some(binding)
    }

    #[must_use]
    pub fn role(&self) -> String {
        Self::role_prefix(&self.issuer, &self.subject) + &self.user
    }

    /// Returns what the names of all roles for this subject begin with. The user's name follows it.
    #[must_use]
    pub fn role_prefix(issuer: &str, subject: &str) -> String {
        format!("{ROLE_PREFIX}{}#{}#", escape(issuer), escape(subject))
    }
}

fn escape(text: &str) -> String {
    text.replace('%', "%25").replace('#', "%23")
}

fn unescape(text: &str) -> String {
    text.replace("%23", "#").replace("%25", "%")
}

#[cfg(test)]
mod tests {
    use super::Binding;

    #[test]
    fn a_role_names_exactly_one_binding() {
        let plain = Binding::new("https://issuer.example", "system:serviceaccount:shop:web", "web");
        assert_eq!(plain.role(), "oidc:https://issuer.example#system:serviceaccount:shop:web#web");

        for text in ["a#b", "a%23b", "%2523", "%", "a b"] {
            let binding = Binding::new(text, text, text);
            assert_eq!(Binding::from_role(&binding.role()), Some(binding));
        }
        for role in ["web", "oidc:a#b", "oidc:a#100%#c"] {
            assert_eq!(Binding::from_role(role), None, "{role}");
        }
    }
}
