//! Paths of configuration objects: `sites/shop/routes/api`, `groups/app`.
//!
//! The store, URLs and messages use the same paths. A name may contain everything that a configured
//! name or an address may. Only the last name can contain `/`, if it is the address of a unix
//! socket, so a path is unambiguous.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use weir_config::KUBERNETES_PREFIX;

use weir_config::SITE_DEFAULTS;

/// Maximum length of one name in a path, in bytes; host names need more than configured names.
pub(super) const NAME_BYTES_MAX: usize = 300;

/// The path of one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectPath {
    /// One backend of a group.
    Backend {
        group: Arc<str>,
        /// By default its address.
        id: Arc<str>,
    },
    /// A certificate with its private key.
    Certificate(Arc<str>),
    /// A group without its backends.
    Group(Arc<str>),
    Listener(Arc<str>),
    /// A named list of networks.
    Network(Arc<str>),
    /// One route of a site.
    Route {
        site: Arc<str>,
        /// By default `route-` and its number.
        name: Arc<str>,
    },
    /// All sections that are not lists.
    Settings,
    /// A shard rule.
    Shard(Arc<str>),
    /// A site without its routes, or the defaults of all sites.
    Site(Arc<str>),
}

/// All objects of one kind that have the same parent. They are kept in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// The backends of a group.
    Backends(Arc<str>),
    Certificates,
    Groups,
    Listeners,
    Networks,
    /// The routes of a site.
    Routes(Arc<str>),
    /// Only the settings.
    Settings,
    Shards,
    Sites,
}

impl ObjectPath {
    /// Reports whether the object is the defaults of all sites, which are among the sites.
    #[must_use]
    pub(super) fn is_site_defaults(&self) -> bool {
        matches!(self, ObjectPath::Site(name) if **name == *SITE_DEFAULTS)
    }

    #[must_use]
    pub fn family(&self) -> Family {
        match self {
            ObjectPath::Backend { group, .. } => Family::Backends(Arc::clone(group)),
            ObjectPath::Certificate(_) => Family::Certificates,
            ObjectPath::Group(_) => Family::Groups,
            ObjectPath::Listener(_) => Family::Listeners,
            ObjectPath::Network(_) => Family::Networks,
            ObjectPath::Route { site, .. } => Family::Routes(Arc::clone(site)),
            ObjectPath::Settings => Family::Settings,
            ObjectPath::Shard(_) => Family::Shards,
            ObjectPath::Site(_) => Family::Sites,
        }
    }

    /// Returns the object that this one is part of.
    #[must_use]
    pub fn parent(&self) -> Option<ObjectPath> {
        match self {
            ObjectPath::Backend { group, .. } => Some(ObjectPath::Group(Arc::clone(group))),
            ObjectPath::Route { site, .. } => Some(ObjectPath::Site(Arc::clone(site))),
            ObjectPath::Certificate(_)
            | ObjectPath::Group(_)
            | ObjectPath::Listener(_)
            | ObjectPath::Network(_)
            | ObjectPath::Settings
            | ObjectPath::Shard(_)
            | ObjectPath::Site(_) => None,
        }
    }

    /// Returns the name among its siblings; `None` for the settings, which have none.
    #[must_use]
    pub fn name(&self) -> Option<&Arc<str>> {
        match self {
            ObjectPath::Backend { id: name, .. }
            | ObjectPath::Certificate(name)
            | ObjectPath::Group(name)
            | ObjectPath::Listener(name)
            | ObjectPath::Network(name)
            | ObjectPath::Route { name, .. }
            | ObjectPath::Shard(name)
            | ObjectPath::Site(name) => Some(name),
            ObjectPath::Settings => None,
        }
    }

    /// Reports whether the object, or the one that it is part of, is named like those that are made
    /// from the resources of Kubernetes.
    #[must_use]
    pub fn is_from_kubernetes(&self) -> bool {
        let name = match self {
            ObjectPath::Backend { group: name, .. } | ObjectPath::Route { site: name, .. } => {
                Some(name)
            }
            _ => self.name(),
        };
        name.is_some_and(|name| name.starts_with(KUBERNETES_PREFIX))
    }

    /// Returns the section of a file that has objects of this kind, such as `site.route`.
    pub(crate) fn section(&self) -> &'static str {
        match self {
            ObjectPath::Backend { .. } => "group.backend",
            ObjectPath::Certificate(_) => "certificate",
            ObjectPath::Group(_) => "group",
            ObjectPath::Listener(_) => "listener",
            ObjectPath::Network(_) => "network",
            ObjectPath::Route { .. } => "site.route",
            ObjectPath::Settings => "",
            ObjectPath::Shard(_) => "shard",
            ObjectPath::Site(_) => "site",
        }
    }

    /// Returns the key that holds the name in a section.
    #[must_use]
    pub(crate) fn name_key(&self) -> &'static str {
        match self {
            ObjectPath::Backend { .. } => "id",
            _ => "name",
        }
    }
}

impl Family {
    /// Returns the member with this name.
    #[must_use]
    pub fn member(&self, name: &str) -> ObjectPath {
        let name = Arc::from(name);
        match self {
            Family::Backends(group) => ObjectPath::Backend {
                group: Arc::clone(group),
                id: name,
            },
            Family::Certificates => ObjectPath::Certificate(name),
            Family::Groups => ObjectPath::Group(name),
            Family::Listeners => ObjectPath::Listener(name),
            Family::Networks => ObjectPath::Network(name),
            Family::Routes(site) => ObjectPath::Route {
                site: Arc::clone(site),
                name,
            },
            Family::Settings => ObjectPath::Settings,
            Family::Shards => ObjectPath::Shard(name),
            Family::Sites => ObjectPath::Site(name),
        }
    }

    /// Returns the object that this family is part of.
    #[must_use]
    pub fn parent(&self) -> Option<ObjectPath> {
        self.member("").parent()
    }
}

impl fmt::Display for ObjectPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObjectPath::Backend { group, id } => write!(f, "groups/{group}/backends/{id}"),
            ObjectPath::Certificate(name) => write!(f, "certificates/{name}"),
            ObjectPath::Group(name) => write!(f, "groups/{name}"),
            ObjectPath::Listener(name) => write!(f, "listeners/{name}"),
            ObjectPath::Network(name) => write!(f, "networks/{name}"),
            ObjectPath::Route { site, name } => write!(f, "sites/{site}/routes/{name}"),
            ObjectPath::Settings => f.write_str("settings"),
            ObjectPath::Shard(name) => write!(f, "shards/{name}"),
            ObjectPath::Site(name) => write!(f, "sites/{name}"),
        }
    }
}

/// The error for a string that is not the path of an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not the path of an object")]
pub struct InvalidPath;

impl FromStr for ObjectPath {
    type Err = InvalidPath;

    fn from_str(text: &str) -> Result<Self, InvalidPath> {
        let words: Vec<&str> = text.splitn(4, '/').collect();
        let path = match *words {
            ["groups", group, "backends", id] => ObjectPath::Backend {
                group: group.into(),
                id: id.into(),
            },
            ["certificates", name] => ObjectPath::Certificate(name.into()),
            ["groups", name] => ObjectPath::Group(name.into()),
            ["listeners", name] => ObjectPath::Listener(name.into()),
            ["networks", name] => ObjectPath::Network(name.into()),
            ["settings"] => ObjectPath::Settings,
            ["shards", name] => ObjectPath::Shard(name.into()),
            ["sites", name] => ObjectPath::Site(name.into()),
            ["sites", site, "routes", name] => ObjectPath::Route {
                site: site.into(),
                name: name.into(),
            },
            _ => return Err(InvalidPath),
        };
        words
            .iter()
            .all(|word| is_name(word))
            .then_some(path)
            .ok_or(InvalidPath)
    }
}

/// Reports whether a string can be a name in a path.
#[must_use]
pub fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_graphic())
        && (!text.contains('/') || text.starts_with("unix:/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_read_as_they_are_written() {
        for text in [
            "certificates/www.example.org",
            "groups/app",
            "groups/app/backends/[::1]:9001",
            "groups/app/backends/unix:/run/app/1.sock",
            "listeners/web",
            "networks/blocked",
            "sites/shop/routes/api",
            "settings",
            "shards/by-tenant",
            "sites/shop.example.org",
        ] {
            let path: ObjectPath = text.parse().unwrap();
            assert_eq!(path.to_string(), text);
            if let Some(name) = path.name() {
                assert_eq!(path.family().member(name), path);
            }
        }
    }

    #[test]
    fn other_strings_are_no_paths() {
        for text in [
            "",
            "/",
            "groups",
            "groups/",
            "groups//",
            "groups/a b",
            "groups/a/b",
            "settings/x",
            "groups/a/backends/",
            "groups/a/backends/b/weight",
            "listeners/\u{e4}",
            "group/app",
        ] {
            assert_eq!(text.parse::<ObjectPath>(), Err(InvalidPath), "{text:?}");
        }
        let long = format!("groups/{}", "x".repeat(NAME_BYTES_MAX + 1));
        assert!(long.parse::<ObjectPath>().is_err());
    }
}
