// Object Lock: a bucket's configuration, and the retention and legal hold of a version.

import { canWrite, isAdmin, nullIfMissing } from "./api.js";
import { count, time } from "./format.js";
import { getXml, s3, sendXml, text, xml } from "./s3.js";
import { badge, button, card, dangerButton, facts, field, h } from "./ui.js";

const CONFIGURATION = { "object-lock": true };
const MODES = { GOVERNANCE: "Governance", COMPLIANCE: "Compliance" };
const WARNING = "Nobody can delete a version under compliance retention until the retention ends.";

/** Returns the Object Lock configuration of a bucket, or null if it has none. */
export const lockConfiguration = (bucket) => getXml({ bucket }, CONFIGURATION).catch(nullIfMissing);

export function bucketLock(bucket, configuration, isVersioned) {
  const [mode, days, years] = ["Mode", "Days", "Years"].map((tag) => text(configuration, tag));
  const save = ({ mode, days }) =>
    sendXml(
      "PUT",
      { bucket },
      CONFIGURATION,
      xml(
        "ObjectLockConfiguration",
        xml("ObjectLockEnabled", "Enabled"),
        mode && xml("Rule", xml("DefaultRetention", xml("Mode", mode), xml("Days", days))),
      ),
    );
  const period = () => (days ? count(Number(days), "day") : count(Number(years), "year"));
  return card(
    ["Object Lock ", badge(configuration ? "enabled" : "off")],
    isVersioned &&
      dangerButton(
        configuration ? "Set default retention" : "Enable Object Lock",
        bucket,
        `Object Lock cannot be disabled. ${WARNING}`,
        save,
        () => [
          field("mode", "Default retention", { options: { "": "None", ...MODES }, value: mode }),
          field("days", "Days", { type: "number", min: 1, value: days }),
        ],
      ),
    h(
      "p.body.muted",
      mode
        ? `New versions are under ${mode.toLowerCase()} retention for ${period()}.`
        : "Lets clients protect versions from permanent deletion. Requires versioning.",
    ),
  );
}

/** Shows the lock of a version. Shows nothing unless the bucket has Object Lock. */
export async function versionLock(object) {
  const head = await s3("HEAD", object);
  const [mode, until, hold] = ["mode", "retain-until-date", "legal-hold"].map((name) =>
    head.getResponseHeader(`x-amz-object-lock-${name}`),
  );
  // A policy can deny access to the configuration.
  if (!mode && !hold && !(await lockConfiguration(object.bucket).catch(() => null))) return null;
  const retain = ({ mode, date, bypass }) =>
    s3("PUT", object, {
      query: { retention: true },
      headers: { "Content-Type": "application/xml", "x-amz-bypass-governance-retention": bypass },
      body: new XMLSerializer().serializeToString(
        xml("Retention", xml("Mode", mode), xml("RetainUntilDate", `${date}T00:00:00Z`)),
      ),
    });
  const status = xml("LegalHold", xml("Status", hold ? "OFF" : "ON"));
  const setHold = () => sendXml("PUT", object, { "legal-hold": true }, status);
  return card(
    "Object Lock",
    [
      canWrite() &&
        dangerButton("Set retention", object.key, WARNING, retain, () => [
          field("mode", "Mode", { options: MODES, value: mode ?? "GOVERNANCE" }),
          field("date", "Retain until (UTC)", { type: "date", required: true }),
          isAdmin() &&
            field("bypass", "Bypass governance retention", { options: { "": "No", true: "Yes" } }),
        ]),
      isAdmin() &&
        (hold
          ? dangerButton("Release hold", object.key, "The legal hold stops applying.", setHold)
          : button("Place legal hold", setHold)),
    ],
    h(
      ".body",
      facts({
        Retention: MODES[mode] ?? "None",
        "Retain until": until && time(until),
        "Legal hold": hold ? "On" : "Off",
      }),
    ),
  );
}
