//! Templates for the files and instructions that `tidegate setup` produces.

use std::collections::BTreeMap;

use tidegate_core::ids::RegionName;

use super::{
    Setup, customers::RegionCustomers, gateway::Gateway, has_nginx, region::RegionAddresses,
};

const SYSTEMD_UNIT: &str = include_str!("../../../../deploy/systemd/tidegate.service");
const NGINX_SERVER: &str = include_str!("../../../../deploy/gateways/tidegate-server.conf");

/// The contents of files, by their relative paths.
pub(super) type Files = BTreeMap<&'static str, String>;

/// The inputs for a region's files.
pub(super) struct RegionFiles<'a> {
    pub(super) region: &'a RegionName,
    /// All regions, with their addresses.
    pub(super) all: &'a BTreeMap<RegionName, RegionAddresses>,
    pub(super) gateway: Option<&'a Gateway>,
    pub(super) customers: Option<&'a RegionCustomers>,
    /// The secret and the tokens.
    pub(super) secrets: &'a Files,
    pub(super) redis: &'a str,
}

/// Quotes a string. JSON escapes are valid in both TOML and YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl RegionFiles<'_> {
    fn own(&self) -> &RegionAddresses {
        &self.all[self.region]
    }

    /// The items of `cluster.seeds`: `siblings`, and then the other regions.
    fn seeds(&self, siblings: &[String]) -> String {
        let others = self.all.iter().filter(|(region, _)| *region != self.region);
        let seeds = siblings.iter().chain(others.flat_map(|(_, other)| other.entry_points()));
        seeds.map(|seed| quoted(seed)).collect::<Vec<_>>().join(", ")
    }

    /// The entries of `cluster.regions`.
    fn weights(&self, assign: &str) -> String {
        let weights = self.all.keys().map(|region| format!("\"{region}\"{assign}1"));
        weights.collect::<Vec<_>>().join(", ")
    }

    /// The `[identity]` table under `heading`, or nothing if there is no gateway.
    fn identity(&self, heading: &str, indent: &str, assign: &str) -> String {
        let Some(gateway) = self.gateway else { return String::new() };
        let line = |setting| format!("{indent}{setting}\n");
        format!("{heading}\n{}", gateway.identity(assign).into_iter().map(line).collect::<String>())
    }

    /// The files to copy to the region's nodes.
    pub(super) fn for_machines(&self, policies: &str) -> Files {
        let (region, own) = (self.region, self.own());
        let (port, seeds, weights) = (own.port(), self.seeds(&own.nodes), self.weights(" = "));
        let any = if own.to_string().contains('[') { "[::]" } else { "0.0.0.0" };
        let balancer = own.balancer.as_ref().map_or_else(String::new, |address| {
            format!(
                "region_address = \"{address}\" # where other regions reach that port of any node\n"
            )
        });
        let identity = self.identity("\n[identity]", "", " = ");
        let customers = self
            .customers
            .map(|it| it.settings.text("\n[customers]", "", " = "))
            .unwrap_or_default();
        let settings = format!(
            r#"# The settings of every node in {region}.
region = "{region}"
policies = "policies.toml"

[listen]
http = "{any}:8080"  # checks
admin = "{any}:9090" # metrics, the console, and commands
admin_token_file = "admin-token"
read_token_file = "read-token"
token_file = "service-token"
check_token_file = "check-token"
health = true # /readyz for load balancers, also on port 8080

[store]
url_file = "redis-url"

[cluster]
secret_file = "secret"
listen = "{any}:{port}" # UDP
{balancer}seeds = [{seeds}]
regions = {{ {weights} }} # `tidegate cluster regions` changes them later
{customers}{identity}"#
        );
        let mut files = self.secrets.clone();
        files.extend(self.customers.iter().flat_map(|it| it.copies.clone()));
        files.extend([
            ("node.toml", settings),
            ("policies.toml", policies.into()),
            ("redis-url", self.redis.into()),
            ("tidegate.service", SYSTEMD_UNIT.into()),
        ]);
        files
    }

    /// The files to copy to `/etc/nginx` on the region's gateways.
    pub(super) fn for_nginx(&self) -> Files {
        let entry =
            |host| format!("    server {host}:8080;\n    server {host}:8080 backup max_fails=0;\n");
        let servers: String = self.own().hosts().map(entry).collect();
        let upstream = format!(
            "# Each node is also a backup, so that limits stay enforced while nginx is skipping all of them.\n\
             upstream tidegate {{\n    zone tidegate 64k;\n    least_conn;\n{servers}    keepalive 32;\n}}\n"
        );
        let token = self.secrets["check-token"].lines().next().unwrap_or_default();
        Files::from([
            ("conf.d/tidegate.conf", upstream),
            ("tidegate-server.conf", NGINX_SERVER.into()),
            (
                "tidegate-token.conf",
                format!("proxy_set_header Tidegate-Check-Token \"{token}\";\n"),
            ),
        ])
    }

    /// The Helm values file and the Secret it references. The chart adds the region's own pods to the seeds.
    pub(super) fn for_helm(&self) -> Files {
        let (region, address) = (self.region, &self.own().entry_points()[0]);
        let (seeds, weights) = (self.seeds(&[]), self.weights(": "));
        let identity = self.identity("  identity:", "    ", ": ");
        let customers = self
            .customers
            .map(|it| it.settings.text("  customers:", "    ", ": "))
            .unwrap_or_default();
        let values = format!(
            r#"region: "{region}"
replicaCount: 2
store: {{ existingSecret: tidegate }}
tokens:
  admin: {{ existingSecret: tidegate, existingSecretKey: admin-token }}
  read: {{ existingSecret: tidegate, existingSecretKey: read-token }}
  service: {{ existingSecret: tidegate, existingSecretKey: service-token }}
  check: {{ existingSecret: tidegate, existingSecretKey: check-token }}
cluster:
  existingSecret: tidegate
  address: "{address}"
  seeds: [{seeds}]
config:
  cluster:
    regions: {{ {weights} }}
{customers}{identity}"#
        );
        let mut entries = self.secrets.clone();
        entries.insert("url", self.redis.into());
        let entry = |(key, text): (&str, String)| format!("  {key}: {}\n", quoted(text.trim_end()));
        let entries: String = entries.into_iter().map(entry).collect();
        let secret = format!(
            "apiVersion: v1\nkind: Secret\nmetadata:\n  name: tidegate\nstringData:\n{entries}"
        );
        Files::from([("values.yaml", values), ("secret.yaml", secret)])
    }
}

/// Formats the next steps. `is_addition` is set when extending an existing cluster.
pub(super) fn next_steps(args: &Setup, new: &[&RegionName], is_addition: bool) -> String {
    let out = args.out.display();
    let Some(first) = new.first() else {
        return format!(
            "{out} already has these regions, so their files were left unchanged. To change a setting, such as `identity.trusted_proxies`, edit them."
        );
    };
    let names: Vec<_> = new.iter().map(|region| region.as_str()).collect();
    let nodes = if args.helm {
        format!(
            "In each region's Kubernetes cluster, run commands like these:\n\n  \
             kubectl apply -f {out}/{first}/secret.yaml\n  \
             helm upgrade --install tidegate deploy/helm/tidegate -f {out}/{first}/values.yaml \
             --set-file policies={out}/policies.toml\n\n\
             Then point the region's address at its load balancer."
        )
    } else {
        format!(
            "Copy a region's directory, such as {out}/{first}, to /etc/tidegate on each of its nodes, and run:\n\n  \
             systemctl enable --now /etc/tidegate/tidegate.service\n"
        )
    };
    let gateway = match &args.gateway {
        Some(_) if has_nginx(args) => format!(
            "Copy the contents of {out}/nginx/{first} to /etc/nginx on that region's gateways, and add \
             `include tidegate-server.conf;` to each `server` block."
        ),
        Some(Gateway { kind, .. }) => {
            format!("Configure {kind} to send the token in {out}/check-token.")
        }
        None => {
            "No gateway is trusted with its visitors' addresses, because --gateway was not given."
                .into()
        }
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
            "This is a new cluster. Keep {out} safe: it has the secret, and adding a region requires the same --out."
        )
    };
    format!(
        "Wrote the files for {} to {out}.\n{nodes}\n{gateway}\n\
         Client libraries need {out}/check-token, and adapters need {out}/service-token.\n{last}",
        names.join(", ")
    )
}
