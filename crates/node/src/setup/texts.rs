//! Templates for the files and instructions that `tidegate setup` produces.

use std::{collections::BTreeMap, path::Path};

use tidegate_core::ids::RegionName;
use tidegate_system::certs::NodeCert;

/// The inputs for a region's files.
pub(super) struct RegionFiles<'a> {
    pub(super) region: &'a RegionName,
    /// All regions, with their addresses.
    pub(super) all: &'a BTreeMap<RegionName, String>,
    pub(super) ca: &'a str,
    pub(super) cert: &'a NodeCert,
    pub(super) secret: &'a str,
    pub(super) token: &'a str,
    pub(super) service_token: &'a str,
    pub(super) redis: &'a str,
}

/// Quotes a string. JSON escapes are valid in both TOML and YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl RegionFiles<'_> {
    /// Returns this region's address, its seed list and the `cluster.regions` entries.
    fn cluster(&self, assign: &str) -> [String; 3] {
        let others = self.all.iter().filter(|(region, _)| *region != self.region);
        let seeds: Vec<_> = others.map(|(_, address)| quoted(address)).collect();
        let weights: Vec<_> =
            self.all.keys().map(|region| format!("\"{region}\"{assign}1")).collect();
        [quoted(&self.all[self.region]), seeds.join(", "), weights.join(", ")]
    }

    /// Returns the credential files, using the given names for the Redis URL and admin token.
    fn secrets(&self, [redis, token]: [&'static str; 2]) -> Vec<(&'static str, String)> {
        let NodeCert { cert_pem, key_pem } = self.cert;
        vec![
            ("ca.pem", self.ca.into()),
            ("node.pem", cert_pem.clone()),
            ("node.key", key_pem.clone()),
            ("secret", self.secret.into()),
            (redis, self.redis.into()),
            (token, self.token.into()),
            ("service-token", self.service_token.into()),
        ]
    }

    /// Returns the name and contents of each file to copy to the region's hosts.
    pub(super) fn for_machines(&self, policies: &str) -> Vec<(&'static str, String)> {
        let (region, [address, seeds, weights]) = (self.region, self.cluster(" = "));
        let port = self.all[region].rsplit(':').next().unwrap_or_default();
        let any = if address.contains('[') { "[::]" } else { "0.0.0.0" };
        let settings = format!(
            r#"# The settings of every node in {region}.
region = "{region}"
policies = "policies.toml"

[listen]
http = "{any}:8080"  # checks
admin = "{any}:9090" # metrics, the console, and commands
admin_token_file = "admin-token"
token_file = "service-token"
health = true # /readyz for load balancers, also on port 8080

[store]
kind = "redis"
url_file = "redis-url"

[cluster]
listen = "{any}:{port}" # UDP
region_address = {address} # where other regions reach that port of any node
seeds = [{seeds}]
regions = {{ {weights} }} # `tidegate cluster regions` changes them later
ca = "ca.pem"
cert = "node.pem"
key = "node.key"
secret_file = "secret"
"#
        );
        let mut files = self.secrets(["redis-url", "admin-token"]);
        files.extend([("node.toml", settings), ("policies.toml", policies.into())]);
        files
    }

    /// Returns the Helm values file and the Secret it references.
    pub(super) fn for_helm(&self) -> Vec<(&'static str, String)> {
        let (region, [address, seeds, weights]) = (self.region, self.cluster(": "));
        let values = format!(
            r#"region: "{region}"
replicaCount: 2
store: {{ kind: redis, existingSecret: tidegate }}
tokens:
  admin: {{ existingSecret: tidegate }}
  service: {{ existingSecret: tidegate, existingSecretKey: service-token }}
cluster:
  enabled: true
  existingSecret: tidegate
  address: {address}
  seeds: [{seeds}]
config:
  cluster:
    regions: {{ {weights} }}
"#
        );
        let entry = |(key, text): (&str, String)| format!("  {key}: {}\n", quoted(&text));
        let entries: String = self.secrets(["url", "token"]).into_iter().map(entry).collect();
        let secret = format!(
            "apiVersion: v1\nkind: Secret\nmetadata:\n  name: tidegate\nstringData:\n{entries}"
        );
        vec![("values.yaml", values), ("secret.yaml", secret)]
    }
}

/// Formats the next steps. `is_addition` is set when extending an existing cluster.
pub(super) fn next_steps(
    out: &Path,
    new: &[&RegionName],
    is_helm: bool,
    is_addition: bool,
) -> String {
    let out = out.display();
    let Some(first) = new.first() else {
        return format!("{out} already has these regions, so their files were left unchanged.");
    };
    let names: Vec<_> = new.iter().map(|region| region.as_str()).collect();
    let start = if is_helm {
        format!(
            "In each region's Kubernetes cluster, run commands like these:\n\n  \
             kubectl apply -f {out}/{first}/secret.yaml\n  \
             helm upgrade --install tidegate deploy/helm/tidegate -f {out}/{first}/values.yaml \
             --set-file policies={out}/policies.toml\n\n\
             Then point the region's address at its load balancer."
        )
    } else {
        format!(
            "Copy a region's directory to each of its machines, then run:\n\n  \
             tidegate serve --config {first}/node.toml\n\n\
             The region's address must route to the same UDP port on these machines."
        )
    };
    let last = if is_addition {
        format!(
            "These files use the regions in {out}/regions.txt and the limits in {out}/policies.toml. These must be up to date.\n\
             With `strict` limits, run this when the nodes have started:\n\n  \
             tidegate cluster regions --add {} --token-file {out}/admin-token --url http://ANY-NODE:9090",
            names.join(" --add ")
        )
    } else {
        format!(
            "This is a new cluster. Keep {out} safe: adding a region requires the same --out, and {out}/ca/ca.key can sign for any region."
        )
    };
    let host = if is_helm { "tidegate" } else { "LOCAL-NODE" };
    let adapters = format!(
        "Point your app's adapter at the nodes in its region:\n\n  \
         export TIDEGATE_URL=http://{host}:8080 TIDEGATE_TOKEN=$(head -1 '{out}/service-token')\n"
    );
    format!("Wrote the files for {} to {out}.\n{start}\n{adapters}\n{last}", names.join(", "))
}
