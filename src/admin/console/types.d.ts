// The types that the console's modules share. Only .ci/lint reads this file; it is not served.

/** The members of a record from the admin API that the typed modules read. */
interface ListedRecord {
  id: string;
  state: string;
  route?: string;
  method?: string;
  attempt?: string;
  caller?: string;
  since?: string;
  changed_at?: string;
  expires_at?: string;
  path?: string;
  stamp?: string;
  references?: Record<string, string>;
  problem?: string;
  webhook?: boolean;
  keyless?: boolean;
  partly_keyless?: boolean;
  resolved_by_operator?: boolean;
}

/** A route as `/overview` describes it. */
interface ConfiguredRoute {
  name: string;
  mode: string;
  methods: string[];
}

/** A member of the report's `routes`. */
interface ReportedRoute {
  name: string;
  differs_on?: string[];
}

/** A member of the report's `instances`. */
interface LiveInstance {
  id: string;
  name: string;
  text: string;
  errors: string[];
}

interface Verdict {
  records: ListedRecord[];
  executed: boolean;
}

/** The members that all requests of one verdict share. */
interface Change {
  reason: string;
  status?: number;
  body?: string;
  content_type?: string;
}

interface Document {
  /** `byId` takes its type from this. Its IDs are those of index.html, so the element exists. */
  getElementById(id: string): HTMLElement & Record<string, any>;
}
