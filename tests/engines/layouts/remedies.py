"""Follow each remedy that names options. The engine must then start on the same GPU and format, and reload less."""

import re


def advised(case, text):
    """Return the case that a remedy or a refusal leads to, or None if it names no setting."""
    if match := re.search(r"the engine with (\w+)=(\w+)\.", text):
        kept = [word for word in case.flags.split() if not word.startswith(f"{match[1]}=")]
        return case._replace(flags=" ".join([*kept, f"{match[1]}={match[2]}"]))
    if match := re.search(r"(?:the engine without|leave out) (.*)", text):
        return case._replace(flags=" ".join(word for word in case.flags.split() if word.split("=")[0] not in match[1]))
    return None


def problems(cases, results):
    """Yield the remedies that do not help. `cases` are all of an engine's, and `results` those that have run."""
    for case in cases:
        result = results.get(case.name, {})
        for text in (*result.get("causes", ()), result.get("refused", "")):
            if (other := advised(case, text)) is None:
                continue
            if other not in cases:
                yield f"{case.name}: its remedy needs the case {other.name!r}"
            elif other.name in results and results[other.name].get("patched", -1) <= result.get("patched", -1):
                yield f"{case.name}: the remedy does not help: {text}"
