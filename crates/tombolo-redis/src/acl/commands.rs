//! Rules on commands: `+get`, `-config|set`, `+@read`.

use super::{foreign, request::RuleError};
use crate::{
    spec::{Category, Spec},
    table::CommandTable,
};

/// ACL rules on commands, oldest first. The last matching rule decides about a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CommandRules {
    /// True if commands that match no rule are allowed.
    all: bool,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    allows: bool,
    target: Target,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    Category(Category),
    /// A command with its subcommands, or one subcommand, as in `config|get`.
    Command(String),
    /// A command together with a specific first argument.
    Argument(String, String),
}

impl Target {
    fn concerns(&self, spec: &Spec, argument: Option<&[u8]>) -> bool {
        match self {
            Target::Category(category) => spec.is_in(*category),
            Target::Command(name) => covers(name, spec.name),
            Target::Argument(name, first_arg) => {
                let same = |given: &[u8]| given.eq_ignore_ascii_case(first_arg.as_bytes());
                name == spec.name && argument.is_some_and(same)
            }
        }
    }

    /// True if a rule with this target completely overrides a rule with the target `old`.
    fn replaces(&self, old: &Target) -> bool {
        match (self, old) {
            (Target::Command(name), Target::Command(old) | Target::Argument(old, _)) => {
                covers(name, old)
            }
            _ => self == old,
        }
    }
}

/// True if `name` is `command` itself or its parent command.
fn covers(name: &str, command: &str) -> bool {
    command.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

impl CommandRules {
    pub(super) fn allow_all(&mut self, all: bool) {
        *self = CommandRules { all, rules: Vec::new() };
    }

    /// True if every command is allowed.
    pub(super) fn are_all_allowed(&self) -> bool {
        self.all && self.rules.is_empty()
    }

    /// True if a command is allowed. `argument` is the command's first argument.
    pub(super) fn allow(&self, spec: &Spec, argument: Option<&[u8]>) -> bool {
        // Later rules overrule earlier ones, as in Redis.
        let latest = self.rules.iter().rfind(|rule| rule.target.concerns(spec, argument));
        latest.map_or(self.all, |rule| rule.allows)
    }

    /// Adds a rule, as it is written after its `+` or `-`.
    pub(super) fn add(
        &mut self,
        allows: bool,
        rule: &[u8],
        table: &CommandTable,
    ) -> Result<(), RuleError> {
        let text = std::str::from_utf8(rule).map_err(|_| RuleError::Unknown)?;
        let target = match text.strip_prefix('@') {
            Some(all) if all.eq_ignore_ascii_case("all") => {
                self.allow_all(allows);
                return Ok(());
            }
            Some(name) => {
                Target::Category(Category::find(name.as_bytes()).ok_or(RuleError::Unknown)?)
            }
            None => parse_target(allows, text, table)?,
        };
        // Drop the rules that the new rule overrides, so that the list does not grow with each
        // change.
        self.rules.retain(|old| !target.replaces(&old.target));
        self.rules.push(Rule { allows, target });
        // Rules that only repeat `+@all` would make the user count as restricted.
        let repeated = self.rules.iter().take_while(|rule| self.all && rule.allows).count();
        self.rules.drain(..repeated);
        Ok(())
    }

    /// Returns the rules as text that parses back to the same rules.
    pub(super) fn describe(&self) -> String {
        let mut text = if self.all { "+@all" } else { "-@all" }.to_owned();
        // Keep the original order, because a later rule overrides an earlier one.
        for Rule { allows, target } in &self.rules {
            text += if *allows { " +" } else { " -" };
            match target {
                Target::Category(category) => text.extend(["@", category.name()]),
                Target::Command(name) => text += name,
                Target::Argument(name, first_arg) => text.extend([name, "|", first_arg]),
            }
        }
        text
    }
}

/// Parses the name of a command, which may have a subcommand or an allowed first argument.
fn parse_target(allows: bool, text: &str, table: &CommandTable) -> Result<Target, RuleError> {
    let name = text.to_ascii_lowercase();
    let known = table.named(name.as_bytes()).is_some() || foreign::is_redis_only(&name);
    if known {
        return Ok(Target::Command(name));
    }
    // As in Redis, only a rule that allows can name a first argument.
    let Some((command, argument)) = text.rsplit_once('|').filter(|_| allows) else {
        return Err(RuleError::Unknown);
    };
    let command = command.to_ascii_lowercase();
    let spec = table.named(command.as_bytes()).ok_or(RuleError::Unknown)?;
    match argument {
        _ if spec.name.contains('|') => Err(RuleError::ArgumentOfSubcommand),
        "" => Err(RuleError::Syntax),
        _ if spec.subcommands > 0 => Err(RuleError::Unknown),
        argument => Ok(Target::Argument(command, argument.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::select};

    use super::CommandRules;
    use crate::{
        spec::Category,
        table::tests::{TABLE, named},
    };

    fn commands(rules: &str) -> CommandRules {
        let mut commands = CommandRules::default();
        for rule in rules.split_whitespace() {
            commands.add(rule.starts_with('+'), &rule.as_bytes()[1..], &TABLE).unwrap();
        }
        commands
    }

    fn allowed(rules: &str, line: &str) -> bool {
        let mut words = line.split(' ');
        let spec = named(words.next().unwrap().as_bytes()).unwrap();
        commands(rules).allow(spec, words.next().map(str::as_bytes))
    }

    #[test]
    fn the_latest_rule_decides() {
        assert!(!allowed("", "get"));
        assert!(allowed("+GET", "get") && !allowed("+get", "set"));
        assert!(allowed("+@read -@string +mget", "mget") && !allowed("+@read -@string", "get"));
        assert!(allowed("+@all -config +config|get", "config|get"));
        assert!(!allowed("+@all -config +config|get", "config|set"));
        assert!(!allowed("+config|get -config", "config|get"));
        assert!(allowed("+select|0", "select 0") && !allowed("+select|0", "select 1"));
        assert!(!allowed("+select|0 -select", "select 0"));
        assert!(!allowed("+select|0 -@connection", "select 0"));
    }

    #[test]
    fn rules_that_have_lost_their_effect_are_dropped() {
        let cases = [
            ("+get -get +get", "-@all +get"),
            ("+config|get +config|set -config", "-@all -config"),
            ("+get +@read +get", "-@all +@read +get"),
            ("+get +@all -@dangerous", "+@all -@dangerous"),
            ("+select|0 +select|1 +select", "-@all +select"),
        ];
        for (rules, text) in cases {
            assert_eq!(commands(rules).describe(), text);
        }
    }

    #[test]
    fn wrong_rules_are_refused_with_the_errors_of_redis() {
        let cases = [
            ("+nonsense", "Unknown command or category name in ACL"),
            ("-select|0", "Unknown command or category name in ACL"),
            ("+config|nonsense", "Unknown command or category name in ACL"),
            ("+@nonsense", "Unknown command or category name in ACL"),
            ("+get|", "Syntax error"),
            ("+config|get|x", "Allowing first-arg of a subcommand is not supported"),
        ];
        for (rule, text) in cases {
            let refused =
                CommandRules::default().add(rule.starts_with('+'), &rule.as_bytes()[1..], &TABLE);
            assert_eq!(refused.unwrap_err().to_string(), text, "{rule}");
        }
    }

    fn rule() -> impl Strategy<Value = String> {
        let categories = Category::ALL.iter().map(|(_, name)| format!("@{name}"));
        let names = TABLE.all().iter().map(|spec| spec.name.to_owned());
        let targets: Vec<String> = categories.chain(names).chain(["@all".to_owned()]).collect();
        (any::<bool>(), select(targets))
            .prop_map(|(allows, target)| format!("{}{target}", if allows { '+' } else { '-' }))
    }

    proptest! {
        /// The model is that of Redis: each rule switches commands on or off.
        #[test]
        fn rules_do_what_one_switch_for_each_command_does(
            rules in proptest::collection::vec(rule(), 0..12)
        ) {
            let all: Vec<_> = TABLE.all().iter().collect();
            let mut switches = vec![false; all.len()];
            for rule in &rules {
                let target = &rule[1..];
                for (spec, switch) in all.iter().zip(&mut switches) {
                    let command = spec.name.split('|').next().unwrap();
                    let is_meant = match target.strip_prefix('@') {
                        Some("all") => true,
                        Some(name) => spec.is_in(Category::find(name.as_bytes()).unwrap()),
                        None => target == spec.name || target == command,
                    };
                    if is_meant {
                        *switch = rule.starts_with('+');
                    }
                }
            }
            let commands = commands(&rules.join(" "));
            let again = self::commands(&commands.describe());
            prop_assert_eq!(&again, &commands);
            for (spec, switch) in all.iter().zip(switches) {
                prop_assert_eq!(commands.allow(spec, None), switch, "{}", spec.name);
            }
        }
    }
}
