// A message of the cluster, in which commands stand between backticks.

export function Prose({ text, isSubtle }: { text: string; isSubtle?: boolean }) {
  return (
    <p className={isSubtle ? "subtle" : undefined}>
      {text.split("`").map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}
    </p>
  );
}
