"""Finds code that a table's owner controls and that PostgreSQL would run with the caller's privileges.

Even a plain SELECT runs such code: the functions of a view, and those of an index expression or a check constraint,
which the planner evaluates if their arguments are constant. ``SET ROLE`` offers no protection, because the code can
reset the role. The table is therefore rejected instead.

A role is trusted if it already has the caller's privileges. An expression may call only functions of trusted roles.
If the expression itself belongs to an untrusted role, the functions must also be free of side effects, and must not run
further queries as ``table_to_xml`` does.
"""

from __future__ import annotations

from typing import Final

#: The untrusted code that using the table ``$1`` would run, and the role that controls it. ``$2`` to ``$4`` state
#: whether the table is written, whether its triggers fire, and whether its defaults are used.
#: ``reached`` is the closure of the relations (r) and types (t) that the table involves. ``attached`` holds their
#: parse trees, because ``pg_depend`` does not record calls of built-in functions.
OWNER_CODE_QUERY: Final = r"""
with recursive attached(kind, id, tree) as not materialized (
    select 'r', ev_class, ev_action::text from pg_rewrite
        where ev_type = '1' or ($2 and ev_enabled <> 'D' and $3)
    union all select 'r', indrelid, concat(indexprs, indpred) from pg_index
    union all select 'r', conrelid, conbin::text from pg_constraint c
        where $2 or current_setting('constraint_exclusion') = 'on' or exists (
            select from pg_inherits where conrelid in (inhrelid, inhparent)) or conrelid <> to_regclass($1)
    union all select 't', contypid, conbin::text from pg_constraint
    union all select 'r', stxrelid, stxexprs::text from pg_statistic_ext
    union all select 'r', partrelid, partexprs::text from pg_partitioned_table
    union all select 'r', prrelid, to_jsonb(p) ->> 'prqual' from pg_publication_rel p where $2
    union all select 'r', adrelid, adbin::text from pg_attrdef
        join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
        where attgenerated = 'v' or $2 and (attgenerated <> '' or $4)
    union all select 't', oid, typdefaultbin::text from pg_type where $2 and $4
), reached(kind, id) as (
    select 'r', to_regclass($1)::oid
    union select next.* from reached cross join lateral (
        select 'r', inhrelid from pg_inherits where kind = 'r' and inhparent = id
        union all select 'r', p::oid from pg_partition_ancestors(id) p where kind = 'r' and $2
        union all select 't', atttypid from pg_attribute where attnum > 0 and attrelid = case kind
            when 'r' then id else (select typrelid from pg_type where oid = id) end
        union all select 't', unnest(array[typbasetype, typelem]) from pg_type where kind = 't' and oid = id
        union all select 't', unnest(array[rngtypid, rngsubtype]) from pg_range
            where kind = 't' and id in (rngtypid, rngmultitypid)
        union all select case m[1] when 'relid' then 'r' else 't' end, m[2]::oid
            from attached a, regexp_matches(tree, ':(relid|[a-z_]*type[a-z]*) ([0-9]+)', 'g') m
            where (a.kind, a.id) = (reached.kind, reached.id)
    ) next(kind, id) where next.id >= 16384
), owned(kind, id, owner) as (
    select kind, id, case kind when 'r' then (select relowner from pg_class where oid = id)
        else (select typowner from pg_type where oid = id) end from reached
), calls(owner, function) as (
    select owner, m[1]::oid from owned o cross join lateral (
        select tree from attached a where (a.kind, a.id) = (o.kind, o.id) offset 0) a,
        regexp_matches(tree, ':(?:funcid|opfuncid|aggfnoid|winfnoid) ([0-9]+)', 'g') m
    union select owner, oprcode::oid from owned o cross join lateral (
        select tree from attached a where (a.kind, a.id) = (o.kind, o.id) offset 0) a,
        regexp_matches(tree, ':opno ([0-9]+)', 'g') m, pg_operator p where p.oid = m[1]::oid
    union select owner, castfunc from owned join pg_cast on kind = 't' and id in (castsource, casttarget)
    union select owner, rngsubdiff::oid from owned join pg_range on kind = 't' and rngtypid = id
    union select owner, tgfoid from owned join pg_trigger on kind = 'r' and tgrelid = id
        where $2 and $3 and not tgisinternal and tgenabled <> 'D'
), findings(subject, role) as (
    select 'the function ' || p.oid::regproc::text, proowner from calls join pg_proc p on p.oid = function
    union all select 'the function ' || p.oid::regproc::text, owner from calls join pg_proc p on p.oid = function
        where provolatile = 'v' and proname not in ('random', 'clock_timestamp', 'gen_random_uuid', 'nextval')
            or proname ~ '_to_xml|^(domain|record|array|range|multirange)_(in|recv)$|^pg_input_'
    union all select 'a remote query', owner from owned join pg_foreign_table on kind = 'r' and ftrelid = id
)
select subject s, role::regrole::text r from findings where not pg_has_role(role, current_user, 'member') limit 1"""
#: A function or operator in the schemas ``$1`` that an untrusted role owns, and that could replace a built-in one.
OVERLOAD_QUERY: Final = """with named(name, schema, owner) as not materialized (
        select proname, pronamespace, proowner from pg_proc
        union all select oprname, oprnamespace, oprowner from pg_operator)
    select nspname || '.' || name n, owner::regrole::text r from named join pg_namespace on oid = schema
    where nspname = any ($1::text[]) and not pg_has_role(owner, current_user, 'member')
        and name in (select name from named where schema = 'pg_catalog'::regnamespace) limit 1"""
