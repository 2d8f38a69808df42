//! The link to Kubernetes, which needs the cargo feature `kubernetes`.

use weir_config::Config;

use crate::OnReady;

/// Returns an error if the configuration needs the feature, and this build lacks it.
#[cfg(not(feature = "kubernetes"))]
pub(crate) fn missing_feature(config: &Config) -> Option<String> {
    config.kubernetes.as_ref()?;
    Some(format!("[kubernetes]: {}", weir_cli::WITHOUT_KUBERNETES))
}

#[cfg(feature = "kubernetes")]
pub(crate) fn missing_feature(_: &Config) -> Option<String> {
    None
}

/// Prepares the link, if one is configured. Returns the function that starts it, and a guard to
/// drop at the end of the process.
#[cfg(feature = "kubernetes")]
pub(crate) fn prepare(config: &Config) -> Result<Option<(OnReady, impl Sized + use<>)>, String> {
    let Some(settings) = &config.kubernetes else {
        return Ok(None);
    };
    let (link, release) = weir_kubernetes::KubernetesLink::new(settings)?;
    let start: OnReady = Box::new(|node| link.start(node.handle));
    Ok(Some((start, release)))
}

#[cfg(not(feature = "kubernetes"))]
pub(crate) fn prepare(_: &Config) -> Result<Option<(OnReady, ())>, String> {
    Ok(None)
}
