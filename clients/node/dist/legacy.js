// Lets programs of release 0.5 work unchanged: by default with a warning, or by a name in the variable `POSTHORN_LEGACY`.
const BEHAVIOURS = ['null_filters', 'unchecked_handlers', 'ignored_message_headers', 'fake_nodes', 'eager_calls', 'lazy_calls'];
/** A warning can name a member of a program's data, so there is no end of different ones. */
const WARNINGS_MAX = 100;
const warnings = new Set();
export function keeps(behaviour) {
    const names = process.env.POSTHORN_LEGACY?.split(/[\s,]+/).filter(Boolean) ?? [];
    const unknown = names.find((name) => !BEHAVIOURS.some((known) => known === name));
    if (unknown)
        warnOnce(`POSTHORN_LEGACY has the unknown name ${unknown}: use ${BEHAVIOURS.join(', ')}`);
    return names.includes(behaviour);
}
export function warnOnce(text) {
    if (warnings.has(text) || warnings.size >= WARNINGS_MAX)
        return;
    warnings.add(text);
    process.emitWarning(`posthorn: ${text}`);
}
