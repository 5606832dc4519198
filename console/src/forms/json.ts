// JSON that the user has typed.
import { Failure } from "../api/client";

/** Returns undefined for blank text. Throws a `Failure` that names `what`. */
export function parseObject(what: string, text: string): object | undefined {
  // This also removes a byte order mark.
  const trimmed = text.trim();
  if (!trimmed) return undefined;
  try {
    if (!trimmed.startsWith("{")) throw new SyntaxError("the text does not begin with {");
    return JSON.parse(trimmed);
  } catch (error) {
    throw new Failure(
      400,
      `${what} must be a JSON object: ${(error as Error).message}`,
      "Correct the text; nothing was changed.",
    );
  }
}
