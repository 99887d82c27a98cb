// Adapts mdBook's search to whole questions in the words of Patroni's users.
(() => {
  // These words are rare in the book, so they would weigh most. They name no subject, except in a migration.
  const noise = /\b((?<!from |back to |replace )patroni|postgres|postgresql|questions?)(?![\w.]*\w)/gi;
  const synonyms = { master: "leader", slave: "replica", node: "member", patronictl: "pgherdctl", ssl: "tls" };
  // The common questions have short answers, which have few words that can match.
  const questionsBoost = 1.5;
  const search = elasticlunr.Index.prototype.search;

  elasticlunr.Index.prototype.search = function (typed, options) {
    let query = typed.replace(noise, " ");
    for (const [theirs, ours] of Object.entries(synonyms)) {
      if (new RegExp(`\\b${theirs}s?\\b`, "i").test(query)) query += ` ${ours}`;
    }
    let results = search.call(this, query, options);
    if (results.length === 0) results = search.call(this, typed, options);
    for (const result of results) {
      if (window.search.doc_urls[result.ref].startsWith("questions.html#")) result.score *= questionsBoost;
    }
    return results.sort((a, b) => b.score - a.score);
  };
})();
