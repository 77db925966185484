// The bucket setting for static websites.

import { nullIfMissing } from "./api.js";
import { all, s3, sendXml, text, xml } from "./s3.js";
import { replaceStatements } from "./sharing.js";
import { badge, button, card, dangerButton, dialog, facts, field, h, name } from "./ui.js";

const query = { website: true };
/** Identifies the policy statement that `atoll bucket website --public` also manages. */
const PUBLIC_READ = "WebsitePublicRead";
const isPublicRead = ({ Sid }) => Sid === PUBLIC_READ;

async function save(bucket, rules, { index, error, target, access }) {
  const [, scheme, host] = target.trim().match(/^(?:(\w+):\/\/)?(.*?)\/*$/);
  const settings = host
    ? xml("RedirectAllRequestsTo", xml("HostName", host), scheme && xml("Protocol", scheme))
    : [
        xml("IndexDocument", xml("Suffix", index)),
        error && xml("ErrorDocument", xml("Key", error)),
        rules.length > 0 && xml("RoutingRules", rules),
      ];
  await sendXml("PUT", { bucket }, query, xml("WebsiteConfiguration", settings));
  if (!access) return;
  await replaceStatements(bucket, isPublicRead, {
    Sid: PUBLIC_READ,
    Effect: "Allow",
    Principal: "*",
    Action: "s3:GetObject",
    Resource: `arn:aws:s3:::${bucket}/*`,
  });
}

export async function website(bucket) {
  const stored = await s3("GET", { bucket }, { query }).catch(nullIfMissing);
  const configuration = stored?.responseXML;
  const url = stored?.getResponseHeader("Atoll-Website-Url");
  const index = text(configuration, "Suffix");
  const error = text(configuration, "Key");
  const rules = all(configuration, "RoutingRule");
  const target = ["Protocol", "HostName"]
    .map((element) => text(configuration, `RedirectAllRequestsTo ${element}`))
    .filter(Boolean)
    .join("://");
  const fields = () => [
    field("index", "Index document", { value: index || "index.html", required: true }),
    field("error", "Error document", { value: error, hint: "Optional, such as 404.html." }),
    field("target", "Redirect all requests to", {
      value: target,
      hint: "Optional, such as https://example.org. Replaces the documents and routing rules.",
    }),
    field("access", "Access", {
      options: { "": "Keep the bucket policy", public: "Allow anyone to read all objects" },
      hint: "Visitors receive only the objects that are public.",
    }),
  ];
  const edit = () => dialog("Website", fields(), (values) => save(bucket, rules, values));
  const disable = () =>
    s3("DELETE", { bucket }, { query }).then(() => replaceStatements(bucket, isPublicRead));
  const consequence = "The website's settings and the public access that it granted are removed.";
  return card(
    ["Website ", badge(stored ? "enabled" : "off")],
    [
      button(stored ? "Configure website" : "Enable website", edit),
      stored && dangerButton("Disable website", bucket, consequence, disable),
    ],
    stored
      ? h(
          ".body",
          facts({
            Address: url && h("a", { href: url, target: "_blank", rel: "noreferrer" }, url),
            "Index document": index ? name(index) : null,
            "Error document": error ? name(error) : null,
            "Redirects to": target ? name(target) : null,
            "Routing rules": rules.length || null,
          }),
        )
      : h("p.body.muted", "Serves the public objects as a static website with its own host name."),
  );
}
